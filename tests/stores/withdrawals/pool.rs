async fn connect(url: &str) -> sqlx::Result<MySqlPool> {
    MySqlPoolOptions::new()
        // Keeps a paused holder from blocking its successor. Each server skips the other's variable.
        .after_connect(|connection, _| Box::pin(async move {
            connection.execute("SET SESSION /*M!100300 idle_transaction_timeout */ /*!80000 wait_timeout */ = 30").await?;
            Ok(())
        }))
        // Ends the transaction of a cancelled `pool.begin()`, and closes a connection that hangs.
        .after_release(|connection, _| Box::pin(async move {
            timeout(Duration::from_secs(2), connection.execute("ROLLBACK")).await.map_err(io::Error::from)??;
            Ok(true)
        }))
        .connect(url)
        .await
}
