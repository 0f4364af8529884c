use std::error::Error;

use quorumlock::{
    FencedGuard, Locker,
    fenced::redis::Fence,
    fred::prelude::{Builder, Client, ClientLike, Config},
};

type BoxError = Box<dyn Error + Send + Sync>;

async fn connect(url: &str) -> Result<Client, BoxError> {
    let redis = Builder::from_config(Config::from_url(url)?).build()?;
    redis.init().await?;
    Ok(redis)
}

async fn pay(locker: &Locker, redis: &Client) -> Result<bool, BoxError> {
    locker.run("account:7", async |guard| withdraw(guard, redis, 10).await).await
}

async fn withdraw(guard: &FencedGuard, redis: &Client, amount: i64) -> Result<bool, BoxError> {
    let fence = Fence::of("account:7");
    let stored = fence.get(redis, "account:7", guard.token()).await?.ok_or("no such account")?;
    let balance: i64 = String::from_utf8(stored)?.parse()?;
    if balance < amount {
        return Ok(false);
    }
    fence.set(redis, "account:7", (balance - amount).to_string(), guard.token()).await?;
    Ok(true)
}
