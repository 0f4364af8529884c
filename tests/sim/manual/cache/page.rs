async fn report(locker: &Locker) -> Result<String, RunError> {
    if let Some(report) = read_cache().await {
        return Ok(report);
    }
    let locker = locker.with_options(LockOptions::new().wait_timeout(Duration::from_secs(5)));
    match locker.run("report", async |_guard| Ok(fill_cache().await)).await {
        Ok(report) => Ok(report),
        Err(RunError::Acquire(error)) if error.is_no_quorum() => Ok(fill_cache().await),
        // Waiters get the lock one by one, so some can time out after the build.
        Err(error) => read_cache().await.ok_or(error),
    }
}

async fn fill_cache() -> String {
    // An earlier holder may have filled it while this caller waited.
    match read_cache().await {
        Some(report) => report,
        None => build_and_cache().await,
    }
}
