async fn enqueue(locker: &Locker, queue: &mut Vec<String>) -> Result<(), Box<dyn Error + Send + Sync>> {
    locker.wait_until_ready().await?; // outlasts the quarantine of a restarted server
    let guard = locker.try_acquire("export:42").await?; // fails if it is queued or running
    queue.push(guard.detach(Duration::from_secs(3600)).await?.to_string());
    Ok(())
}

/// Returns `false` if the message was skipped because the job is running or queued again.
async fn work(locker: &Locker, message: &str) -> Result<bool, Box<dyn Error + Send + Sync>> {
    let ticket = message.parse()?;
    let at_once = locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
    let resumed = match at_once.resume(&ticket).await {
        // Waits for an outage, but not for a holder.
        Err(ResumeError::Acquire(error)) if error.is_no_quorum() => locker.resume(&ticket).await,
        resumed => resumed,
    };
    match resumed {
        Ok(guard) => guard.run(export()).await??,
        Err(ResumeError::Acquire(error)) if error.is_contended() => return Ok(false),
        // The job may also have finished already, so it must be safe to repeat.
        Err(ResumeError::Gone) => {
            return Ok(locker.try_run("export:42", async |_| export().await).await?.is_some());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(true)
}
