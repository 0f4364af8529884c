use std::error::Error;

use quorumlock::{FenceConnection, FencedGuard, Locker, fenced::redis::Fence};

type BoxError = Box<dyn Error + Send + Sync>;

async fn pay(locker: &Locker, redis: &FenceConnection) -> Result<bool, BoxError> {
    locker.run("account:7", async |guard| withdraw(guard, redis, 10).await).await
}

async fn withdraw(
    guard: &FencedGuard,
    redis: &FenceConnection,
    amount: u32,
) -> Result<bool, BoxError> {
    let fence = Fence::of("account:7");
    let stored = fence.get(redis, "account:7", guard.token()).await?.ok_or("no such account")?;
    let balance: i64 = String::from_utf8(stored)?.parse()?;
    let amount = i64::from(amount);
    if balance < amount {
        return Ok(false);
    }
    fence.set(redis, "account:7", (balance - amount).to_string(), guard.token()).await?;
    Ok(true)
}
