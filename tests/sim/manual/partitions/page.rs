async fn consume(locker: &Locker, stop: impl Future) -> Result<(), LeadError> {
    locker
        .lead_partitions_until("orders", Partitions::new(12), stop, async |term, partition| {
            while !term.is_stop_requested() {
                // Restarts a batch that hangs.
                timeout(Duration::from_secs(20), consume_batch(partition, term.token())).await??;
            }
            Ok::<_, io::Error>(())
        })
        .await
}
