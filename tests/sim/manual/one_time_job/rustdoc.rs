async fn wait_for_migration(locker: &Locker) -> Result<(), Box<dyn Error>> {
    // The record expires after a month. Remove this call before then, or the migration runs again.
    let month = Duration::from_secs(30 * 86_400);
    while locker.once("migration-42", month, async |_| migrate().await).await? == Once::Running {
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}
