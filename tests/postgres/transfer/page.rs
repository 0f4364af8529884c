async fn transfer(
    locker: &Locker,
    pool: &PgPool,
    from: i64,
    to: i64,
    amount: u32,
) -> anyhow::Result<()> {
    let (debit, credit) = (format!("account:{from}"), format!("account:{to}"));
    let locks = locker.acquire_all_fenced([&debit, &credit]).await?;
    let token = |name: &str| locks.token(name).context("the lock is not in the set");

    let work = async {
        // Check the fences in a fixed order, so that opposite transfers cannot deadlock.
        let (first, second) = if debit < credit { (&debit, &credit) } else { (&credit, &debit) };
        let mut tx = begin(pool, first, token(first)?).await?;
        check(&mut tx, second, token(second)?).await?;

        let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = $1");
        let balance: i64 = read.bind(from).fetch_one(&mut *tx).await?;
        let amount = i64::from(amount);
        anyhow::ensure!(balance >= amount, "account {from} has only {balance}");
        for (account, change) in [(from, -amount), (to, amount)] {
            let write = sqlx::query("UPDATE accounts SET balance = balance + $2 WHERE id = $1");
            let written = write.bind(account).bind(change).execute(&mut *tx).await?;
            anyhow::ensure!(written.rows_affected() == 1, "account {account} does not exist");
        }
        tx.commit().await.context("cannot commit the transfer")
    };
    // The `?` handles a lost lock, and leaves the result of the work.
    locks.run(work).await?
}
