//! Protects a bank transfer in PostgreSQL with a fencing token.
//!
//! Client 1 pauses until its lock expires. Client 2 acquires the lock and makes a transfer. When
//! client 1 resumes, its transaction is rejected because its token is stale.
//!
//! Set `DATABASE_URL` and run `cargo run --features postgres --example fenced_postgres`. The
//! example creates the `quorumlock_fence` table and a temporary table of accounts.
#![allow(clippy::print_stdout, reason = "the example prints its progress")]
#![allow(clippy::disallowed_methods, reason = "the connection task ends with the process")]
use std::{env, error::Error, time::Duration};

use quorumlock::{
    FencedGuard, FencingToken, LockOptions, Locker,
    fenced::postgres::{
        CheckError, MIGRATION, check,
        tokio_postgres::{self, Client, NoTls},
    },
};

#[path = "support/masters.rs"]
mod masters;
use masters::Masters;

const TTL: Duration = Duration::from_millis(600);
const ACCOUNTS: &str = "CREATE TEMPORARY TABLE accounts (name text PRIMARY KEY, balance bigint);
    INSERT INTO accounts VALUES ('alice', 100), ('bob', 0);";
const TAKE: &str = "UPDATE accounts SET balance = balance - $1 WHERE name = 'alice'";
const GIVE: &str = "UPDATE accounts SET balance = balance + $1 WHERE name = 'bob'";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to a PostgreSQL URL")?;
    let (mut database, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(MIGRATION).await?;
    database.batch_execute(ACCOUNTS).await?;
    // Each run starts new lock servers, so discard the token stored by the previous run.
    database.execute("DELETE FROM quorumlock_fence WHERE resource = 'example:bank'", &[]).await?;

    let mut masters = Masters::start(3)?;
    println!("Servers: {}\n", masters.description());
    let first = connect(&masters).await?;
    let second = connect(&masters).await?;

    let early = acquire("Client 1", &first).await?;
    println!("Client 1 reads Alice's balance of 100, then pauses until its lock expires.");
    tokio::time::sleep(TTL.saturating_mul(2)).await;

    let late = acquire("Client 2", &second).await?;
    transfer(&mut database, 70, late.token()).await?;
    println!("Client 2 transfers 70 from Alice to Bob.");

    assert!(early.is_lost());
    println!("Client 1 resumes and attempts the same transfer without checking its lock.");
    match transfer(&mut database, 70, early.token()).await {
        Err(error) if error.is_stale() => println!("The transfer is rejected: {error}"),
        Err(error) => return Err(error.into()),
        Ok(()) => return Err("the stale transfer was accepted".into()),
    }

    for row in database.query("SELECT name, balance FROM accounts ORDER BY name", &[]).await? {
        println!("Balance of {}: {}", row.try_get::<_, &str>(0)?, row.try_get::<_, i64>(1)?);
    }
    late.release().await?;

    if masters.kill_minority() {
        println!("\nKilled one lock server. Tokens keep increasing:");
    }
    acquire("Client 1", &first).await?.release().await?;
    Ok(())
}

async fn transfer(
    database: &mut Client,
    amount: i64,
    token: FencingToken,
) -> Result<(), CheckError> {
    let transaction = database.transaction().await?;
    check(&transaction, "example:bank", token).await?;
    transaction.execute(TAKE, &[&amount]).await?;
    transaction.execute(GIVE, &[&amount]).await?;
    Ok(transaction.commit().await?)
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
    let guard = locker.with_options(options).acquire_fenced("bank").await?;
    println!(
        "{who} acquires the lock with token {}, valid for {:.1?}.",
        guard.token(),
        guard.remaining()
    );
    Ok(guard)
}
