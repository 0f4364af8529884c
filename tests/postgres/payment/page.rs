/// Returns the provider's receipt.
async fn pay(locker: &Locker, pool: &PgPool, order: i64) -> anyhow::Result<String> {
    let name = format!("order:{order}");
    let work = async |guard: &FencedGuard| {
        // 1. Record the intent, unless an earlier attempt has.
        let mut tx = begin(pool, &name, guard.token()).await?;
        let intent = "INSERT INTO payments (order_id) VALUES ($1) ON CONFLICT (order_id) DO NOTHING";
        sqlx::query(intent).bind(order).execute(&mut *tx).await?;
        let read = sqlx::query_scalar("SELECT receipt FROM payments WHERE order_id = $1");
        let receipt: Option<String> = read.bind(order).fetch_one(&mut *tx).await?;
        tx.commit().await?;
        if let Some(receipt) = receipt {
            return Ok(receipt);
        }

        // 2. Call the provider outside any transaction. Every attempt uses the same key.
        let receipt = charge(order, &format!("payment-of-order-{order}")).await?;

        // 3. Record the result.
        let mut tx = begin(pool, &name, guard.token()).await?;
        let result = sqlx::query("UPDATE payments SET receipt = $2 WHERE order_id = $1");
        result.bind(order).bind(&receipt).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(receipt)
    };
    locker.run(&name, work).await
}
