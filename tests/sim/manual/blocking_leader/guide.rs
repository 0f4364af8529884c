async fn leader(locker: Locker, stop: CancellationToken) -> Outcome {
    let term = async |guard: &FencedGuard| {
        while !stop.is_cancelled() && !guard.is_lost() {
            if stop.run_until_cancelled(wait_for_events()).await.is_some() {
                relay_events(guard.token()).await;
            }
        }
    };
    while !stop.is_cancelled() {
        locker.lead_until("outbox-relay", DRAIN, stop.cancelled(), term).await?;
    }
    Ok(())
}
