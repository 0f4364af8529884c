async fn wait_for_migration(locker: &Locker) -> Result<(), Box<dyn Error>> {
    // Cancels a hung run, which would block every replica. Allow for your longest run.
    let locker = locker.with_options(LockOptions::new().max_hold(Duration::from_secs(3600)));
    // The migration runs again if its record is lost, so make it safe to repeat.
    let forever = Duration::MAX;
    while locker.once("migration-42", forever, async |_| migrate().await).await? == Once::Running {
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}
