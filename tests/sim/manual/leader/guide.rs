async fn run_relay(locker: &Locker, stop: &CancellationToken) -> Result<(), LeadError> {
    let term = async |guard: &FencedGuard| -> anyhow::Result<()> {
        while !stop.is_cancelled() && !guard.is_lost() {
            // A leader that hangs would keep its lock. Return, so that another replica leads.
            timeout(Duration::from_secs(20), relay_next_batch(guard.token())).await??;
        }
        Ok(())
    };
    // A closure that returns leaves the election, so join it again.
    while !stop.is_cancelled() {
        let drain = Duration::from_secs(25);
        let ended = locker.lead_until("outbox-relay", drain, stop.cancelled(), term).await?;
        // The `?` above does not cover the closure's own result.
        if let Some(Err(error)) = ended {
            eprintln!("cannot relay: {error:#}");
            stop.run_until_cancelled(sleep(Duration::from_secs(1))).await;
        }
    }
    Ok(())
}
