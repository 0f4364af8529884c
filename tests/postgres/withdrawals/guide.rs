use std::time::Duration;

use quorumlock::{
    FencedGuard, LockOptions, Locker, RunError,
    fenced::postgres::{CheckError, begin, tokio_postgres::{self, Client}},
};

#[derive(Debug, thiserror::Error)]
enum PayError {
    #[error(transparent)]
    Lock(#[from] RunError),
    #[error(transparent)]
    Fence(#[from] CheckError),
    #[error(transparent)]
    Database(#[from] tokio_postgres::Error),
}

async fn pay(locker: &Locker, db: &mut Client) -> Result<bool, PayError> {
    // If the database's reply is lost, the work is cancelled instead of keeping the lock forever.
    let options = LockOptions::new()
        .wait_timeout(Duration::from_secs(5))
        .max_hold(Duration::from_secs(15));
    locker.with_options(options).run("account:7", async |guard| withdraw(guard, db, 10).await).await
}

async fn withdraw(guard: &FencedGuard, db: &mut Client, amount: u32) -> Result<bool, PayError> {
    let tx = begin(db, "account:7", guard.token()).await?;
    let row = tx.query_one("SELECT balance FROM accounts WHERE id = 7", &[]).await?;
    let balance: i64 = row.get(0);
    let amount = i64::from(amount);
    if balance < amount {
        return Ok(false);
    }
    tx.execute("UPDATE accounts SET balance = $1 WHERE id = 7", &[&(balance - amount)]).await?;
    tx.commit().await?;
    Ok(true)
}
