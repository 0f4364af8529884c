async fn report_once(locker: &Locker, tenant: u64) -> anyhow::Result<()> {
    let name = format!("report:2027-01:{tenant}");
    let remember = Duration::from_secs(60 * 24 * 3600);
    loop {
        match locker.once(&name, remember, async |_guard| send_report(tenant).await).await {
            Ok(Once::Running) => tokio::time::sleep(Duration::from_secs(1)).await,
            // The report was sent even after these two errors, so a retry could only send it again.
            Ok(Once::Ran(()) | Once::AlreadyRan)
            | Err(OnceError::NotRemembered { .. } | OnceError::Release { .. }) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}
