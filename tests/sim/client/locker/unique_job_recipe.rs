async fn enqueue(locker: &Locker, queue: &mut Vec<String>) -> Result<(), Box<dyn Error + Send + Sync>> {
    locker.wait_until_ready().await?; // outlasts the quarantine of a restarted server
    let guard = locker.try_acquire("export:42").await?; // fails if it is queued or running, or if callers tie
    queue.push(guard.detach(Duration::from_secs(3600)).await?.to_string());
    Ok(())
}

/// Returns `false` if the message was skipped because the job is running or queued again.
async fn work(locker: &Locker, message: &str) -> Result<bool, Box<dyn Error + Send + Sync>> {
    let ticket = message.parse()?;
    let at_once = locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
    let mut retries = 0..30;
    loop {
        match at_once.resume(&ticket).await {
            Ok(guard) => return guard.run(export()).await?.map(|()| true),
            // A longer wait timeout would also wait for a running job, and then repeat it.
            Err(ResumeError::Acquire(error)) if error.is_retryable() && retries.next().is_some() => {
                // Copies that arrive together can all fail, so check that one has succeeded.
                let holder = locker.holder("export:42").await.unwrap_or_default();
                if error.is_contended() && holder.is_some_and(|holder| !holder.is_detached()) {
                    return Ok(false);
                }
                sleep(Duration::from_secs(1)).await;
            }
            // The job may also have finished already, so it must be safe to repeat.
            Err(ResumeError::Gone) => {
                return Ok(locker.try_run("export:42", async |_| export().await).await?.is_some());
            }
            Err(error) => return Err(error.into()),
        }
    }
}
