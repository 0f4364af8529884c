use quorumlock::{
    FencingToken,
    fenced::sqlx::{CheckError, sqlite::check},
};

async fn withdraw(pool: &sqlx::SqlitePool, amount: u32, token: FencingToken) -> Result<bool, CheckError> {
    let mut tx = check(pool.begin().await?, "account:7", token).await?;
    let read = sqlx::query_scalar("SELECT balance FROM accounts WHERE id = 7");
    let balance: i64 = read.fetch_one(&mut *tx).await?;
    let amount = i64::from(amount);
    if balance < amount {
        return Ok(false);
    }
    let write = sqlx::query("UPDATE accounts SET balance = ? WHERE id = 7");
    write.bind(balance - amount).execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(true)
}
