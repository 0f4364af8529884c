async fn transfer(
    locker: &Locker,
    pool: &PgPool,
    from: i64,
    to: i64,
    amount: u32,
) -> anyhow::Result<()> {
    let names = [format!("account:{from}"), format!("account:{to}")];
    let work = async |locks: &AllGuard<FencedGuard>| {
        // The guards are sorted by name, so opposite transfers cannot deadlock on the fences.
        let (first, others) = locks.guards().split_first().context("no lock")?;
        let mut tx = begin(pool, first.resource(), first.token()).await?;
        for guard in others {
            check(&mut tx, guard.resource(), guard.token()).await?;
        }

        let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1");
        let balance: i64 = read.bind(from).fetch_one(&mut *tx).await?;
        let amount = i64::from(amount);
        anyhow::ensure!(balance >= amount, "account {from} has only {balance}");

        let add = "UPDATE accounts SET balance = balance + $2 WHERE id = $1 AND balance IS NOT NULL";
        for (account, change) in [(from, -amount), (to, amount)] {
            let written = sqlx::query(add).bind(account).bind(change).execute(&mut *tx).await?;
            anyhow::ensure!(written.rows_affected() == 1, "account {account} has no balance");
        }
        tx.commit().await.context("cannot commit the transfer")
    };
    locker.run_all(names, work).await
}
