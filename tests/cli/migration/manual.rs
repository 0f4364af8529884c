async fn update_order(raw: &Locker, prefixed: &Locker) -> Result<(), RunError> {
    raw.run("orders:42", async |_| {
        prefixed.run("orders:42", async |guard| write_order(guard.token()).await).await
    }).await
}
