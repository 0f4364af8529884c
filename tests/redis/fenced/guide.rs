use std::{error::Error, time::Duration};

use quorumlock::{
    FencedGuard, Locker,
    fenced::redis::Fence,
    fred::prelude::{Builder, Client, ClientLike, Config, ReconnectPolicy},
};

type BoxError = Box<dyn Error + Send + Sync>;

async fn connect(url: &str) -> Result<Client, BoxError> {
    let timeout = Duration::from_secs(5);
    let redis = Builder::from_config(Config::from_url(url)?)
        // Without these settings, a lost connection can block a holder forever, or repeat its write.
        .set_policy(ReconnectPolicy::new_constant(0, 1000))
        .with_performance_config(|config| config.default_command_timeout = timeout)
        .with_connection_config(|config| {
            config.unresponsive.max_timeout = Some(timeout);
            config.max_command_attempts = 1;
        })
        .build()?;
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
