//! Protects an account balance in Redis with a fencing token.
//!
//! Alice pauses until her lock expires. Bob acquires the lock and updates the balance. When Alice
//! resumes, her write is rejected because her token is stale.
//!
//! Run with `cargo run --example fenced_redis`. If neither Redis, Valkey nor Docker is available,
//! the servers are simulated and the balance is kept in memory.
#![allow(clippy::print_stdout, reason = "the example prints its progress")]
use std::{error::Error, time::Duration};

use quorumlock::{
    FencedGuard, FencingToken, LockOptions, Locker,
    fenced::{memory::Resources, redis::Fence},
    fred::{clients::Client, interfaces::ClientLike as _, types::config::Config},
};

#[path = "support/masters.rs"]
mod masters;
use masters::Masters;

const TTL: Duration = Duration::from_millis(600);

/// A store that checks the token and writes the balance atomically.
enum Accounts {
    Redis(Fence, Client),
    Memory(Resources<String>),
}

impl Accounts {
    async fn set(&self, balance: &str, token: FencingToken) -> Result<(), Box<dyn Error>> {
        match self {
            Self::Redis(fence, client) => fence.set(client, "account:7", balance, token).await?,
            Self::Memory(resources) => {
                resources.write("account:7", token, |value| balance.clone_into(value))?;
            }
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut masters = Masters::start(3)?;
    // For brevity, the balance is stored on one of the lock servers. Real data would live
    // elsewhere.
    let accounts = match masters.urls().first() {
        Some(url) => {
            let client = Client::new(Config::from_url(url)?, None, None, None);
            client.init().await?;
            Accounts::Redis(Fence::of("account:7"), client)
        }
        None => Accounts::Memory(Resources::new()),
    };
    println!("Servers: {}\n", masters.description());
    let alice = connect(&masters).await?;
    let bob = connect(&masters).await?;

    let alice_guard = acquire("Alice", &alice).await?;
    println!("Alice reads a balance of 100, then pauses until her lock expires.");
    tokio::time::sleep(TTL.saturating_mul(2)).await;

    let bob_guard = acquire("Bob", &bob).await?;
    accounts.set("50", bob_guard.token()).await?;
    println!("Bob withdraws 50 and writes a balance of 50.");

    assert!(alice_guard.is_lost());
    println!("Alice resumes without checking her lock, withdraws 70 and writes a balance of 30.");
    match accounts.set("30", alice_guard.token()).await {
        Ok(()) => return Err("Bob's withdrawal was overwritten".into()),
        Err(error) => println!("The write is rejected: {error}"),
    }
    bob_guard.release().await?;

    if masters.kill_minority() {
        println!("\nKilled one lock server. Tokens keep increasing:");
    }
    acquire("Alice", &alice).await?.release().await?;
    Ok(())
}

async fn connect(masters: &Masters) -> Result<Locker, Box<dyn Error>> {
    let builder = Locker::builder();
    Ok(match masters.simulated() {
        None => builder.nodes(masters.urls()).connect().await?,
        Some(cluster) => builder.sim(cluster).connect().await?,
    })
}

async fn acquire(who: &str, locker: &Locker) -> Result<FencedGuard, Box<dyn Error>> {
    let options = LockOptions::new().ttl(TTL).without_renewal();
    let guard = locker.with_options(options).acquire_fenced("account:7").await?;
    println!(
        "{who} acquires the lock with token {}, valid for {:.1?}.",
        guard.token(),
        guard.remaining()
    );
    Ok(guard)
}
