async fn nightly(locker: &Locker) -> Result<(), Box<dyn Error + Send + Sync>> {
    // Cancels a hung run, which would block every replica. Allow for your longest run.
    let locker = locker.with_options(LockOptions::new().max_hold(Duration::from_secs(600)));
    let schedule = Schedule::cron("0 3 * * *", "Europe/Berlin")?;
    locker.schedule("billing", schedule, async |_guard, at| bill(at).await).await?
}
