async fn run_relay(locker: &Locker, stop: &CancellationToken) -> Result<(), LeadError> {
    let term = async |guard: &FencedGuard| {
        while !stop.is_cancelled() && !guard.is_lost() {
            // A leader that hangs would keep its lock. Return, so that another replica leads.
            if timeout(Duration::from_secs(20), relay_next_batch(guard.token())).await.is_err() {
                return;
            }
        }
    };
    // A closure that returns leaves the election, so join it again.
    while !stop.is_cancelled() {
        locker.lead_until("outbox-relay", Duration::from_secs(25), stop.cancelled(), term).await?;
    }
    Ok(())
}
