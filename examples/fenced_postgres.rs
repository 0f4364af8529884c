//! Protects a bank transfer in PostgreSQL with a fencing token.
//!
//! Client 1 reads a balance, and pauses inside its transaction until its lock expires. PostgreSQL
//! ends that idle transaction, so client 2 can make its transfer. When client 1 resumes, it can
//! neither commit nor start again, because its token is stale.
//!
//! Set `DATABASE_URL` and run `cargo run --features postgres --example fenced_postgres`. The
//! example creates the `quorumlock_fence` table, and replaces the table `example_accounts`.
#![allow(clippy::print_stdout, reason = "the example prints its progress")]
#![allow(clippy::disallowed_methods, reason = "the connection task ends with the process")]
use std::{env, error::Error, time::Duration};

use quorumlock::{
    FencedGuard, LockOptions, Locker,
    fenced::postgres::{
        MIGRATION, begin,
        tokio_postgres::{self, Client, NoTls, Transaction},
    },
};

#[path = "support/masters.rs"]
mod masters;
use masters::Masters;

const TTL: Duration = Duration::from_secs(2);
const ACCOUNTS: &str = "
    DROP TABLE IF EXISTS example_accounts;
    CREATE TABLE example_accounts (name text PRIMARY KEY, balance bigint NOT NULL);
    INSERT INTO example_accounts VALUES ('alice', 100), ('bob', 0);";
const FENCE: &str = "example:bank";
/// Shortens the wait for the paused client, which `begin` limits to 10 s.
const LIMIT_IDLE_TIME: &str = "SET LOCAL idle_in_transaction_session_timeout = '2s'";

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let mut first_db = open_database().await?;
    let mut second_db = open_database().await?;
    first_db.batch_execute(MIGRATION).await?;
    first_db.batch_execute(ACCOUNTS).await?;
    // Each run starts new lock servers, so discard the token stored by the previous run.
    first_db.execute("DELETE FROM quorumlock_fence WHERE resource = $1", &[&FENCE]).await?;

    let mut masters = Masters::start(3)?;
    println!("Servers: {}\n", masters.description());
    let first = connect(&masters).await?;
    let second = connect(&masters).await?;

    let early = acquire("Client 1", &first).await?;
    let paused = begin(&mut first_db, FENCE, early.token()).await?;
    paused.batch_execute(LIMIT_IDLE_TIME).await?;
    let early_balance = balance_of_alice(&paused).await?;
    println!("Client 1 reads Alice's balance of {early_balance}, then pauses.");

    let late = acquire("Client 2", &second).await?;
    let transaction = begin(&mut second_db, FENCE, late.token()).await?;
    let balance = balance_of_alice(&transaction).await?;
    transfer(transaction, balance, 70).await?;
    println!("Client 2 reads a balance of {balance}, and transfers 70 from Alice to Bob.");
    late.release().await?;

    println!("Client 1 resumes and attempts the same transfer without checking its lock.");
    match transfer(paused, early_balance, 70).await {
        Err(error) => println!("PostgreSQL has ended its transaction: {error}"),
        Ok(()) => return Err("the stale transfer was accepted".into()),
    }
    match begin(&mut open_database().await?, FENCE, early.token()).await {
        Err(error) if error.is_stale() => println!("A new transaction is rejected: {error}"),
        Err(error) => return Err(error.into()),
        Ok(_) => return Err("the stale token was accepted".into()),
    }

    let accounts = "SELECT name, balance FROM example_accounts ORDER BY name";
    for row in second_db.query(accounts, &[]).await? {
        println!("Balance of {}: {}", row.try_get::<_, &str>(0)?, row.try_get::<_, i64>(1)?);
    }

    if masters.kill_minority() {
        println!("\nKilled one lock server. Tokens keep increasing:");
    }
    acquire("Client 1", &first).await?.release().await?;
    Ok(())
}

async fn balance_of_alice(transaction: &Transaction<'_>) -> Result<i64, tokio_postgres::Error> {
    let read = "SELECT balance FROM example_accounts WHERE name = 'alice'";
    transaction.query_one(read, &[]).await?.try_get(0)
}

/// Moves `amount` to Bob, if the `balance` that this transaction has read covers it.
async fn transfer(
    transaction: Transaction<'_>,
    balance: i64,
    amount: i64,
) -> Result<(), Box<dyn Error>> {
    if balance < amount {
        return Err("insufficient funds".into());
    }
    let take = "UPDATE example_accounts SET balance = $1 WHERE name = 'alice'";
    transaction.execute(take, &[&balance.saturating_sub(amount)]).await?;
    let give = "UPDATE example_accounts SET balance = balance + $1 WHERE name = 'bob'";
    transaction.execute(give, &[&amount]).await?;
    Ok(transaction.commit().await?)
}

async fn open_database() -> Result<Client, Box<dyn Error>> {
    let url = env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to a PostgreSQL URL")?;
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn connect(masters: &Masters) -> Result<Locker, Box<dyn Error>> {
    // This skips the 10 s quarantine of new servers. Never use it in production.
    let builder = Locker::builder().new_fleet();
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
