//! The manual's two withdrawals, in every interleaving of two holders.

#[cfg(feature = "sqlx")]
mod with_sqlx;

use std::future::pending;

use quorumlock::fenced::postgres::check;
use tokio::sync::{Mutex, Notify};
use tokio_postgres::NoTls;

use crate::{
    billing,
    docs::sql,
    support::{
        interleave::{self, Account, INITIAL_BALANCE, Protocol, Turnstile},
        postgres::{Postgres, url_of},
    },
};

include!("guide.rs");

/// The commands of a withdrawal up to its read: `BEGIN`, the timeout, the check and `SELECT`.
const UNTIL_THE_READ: usize = 4;

struct PostgresAccount<W> {
    _server: Postgres,
    admin: Client,
    holders: Vec<(Turnstile, Mutex<Client>)>,
    withdraw: W,
}

async fn connect(turnstile: &Turnstile) -> Client {
    let url = format!("{}?sslmode=disable", url_of(turnstile.port()));
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn account<W>(withdraw: W) -> PostgresAccount<W>
where
    W: AsyncFn(&FencedGuard, &mut Client, u32) -> Result<bool, PayError>,
{
    let server = Postgres::start();
    let admin = server.migrated().await;
    let table = "CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)";
    for statement in [table, "INSERT INTO accounts VALUES (7, 15)", sql("ALTER TABLE accounts")] {
        admin.batch_execute(statement).await.unwrap();
    }

    let mut holders = Vec::new();
    for _ in 0..2 {
        let turnstile = Turnstile::start(Protocol::Postgres, server.port()).await;
        let client = connect(&turnstile).await;
        holders.push((turnstile, Mutex::new(client)));
    }
    PostgresAccount { _server: server, admin, holders, withdraw }
}

impl<W> Account for PostgresAccount<W>
where
    W: AsyncFn(&FencedGuard, &mut Client, u32) -> Result<bool, PayError>,
{
    fn turnstile(&self, holder: usize) -> &Turnstile {
        &self.holders[holder].0
    }

    async fn reset(&self) {
        for (turnstile, client) in &self.holders {
            // This waits for the rollback of a dropped transaction. A timeout also ends the session.
            let mut client = client.lock().await;
            if client.batch_execute("").await.is_err() {
                *client = connect(turnstile).await;
            }
        }
        let reset = format!(
            "DELETE FROM quorumlock_fence; UPDATE accounts SET balance = {INITIAL_BALANCE}, fence = 0"
        );
        self.admin.batch_execute(&reset).await.unwrap();
    }

    async fn withdraw(&self, holder: usize, guard: &FencedGuard, amount: i64) -> bool {
        let mut client = self.holders[holder].1.lock().await;
        (self.withdraw)(guard, &mut client, amount.try_into().unwrap()).await.unwrap_or(false)
    }

    async fn balance(&self) -> i64 {
        self.admin.query_typed("SELECT balance FROM accounts", &[]).await.unwrap()[0].get(0)
    }

    async fn has_blocked_command(&self) -> bool {
        let waits = self.admin.query_typed("SELECT FROM pg_locks WHERE NOT granted", &[]).await;
        !waits.unwrap().is_empty()
    }
}

/// Writes with the statement of "Checking a token", after a `read` that takes the ID and the token.
async fn withdraw_by_column(
    read: &str,
    guard: &FencedGuard,
    db: &Client,
    amount: u32,
) -> Result<bool, PayError> {
    let (id, token) = (7_i64, i64::try_from(guard.token()).unwrap());
    let Some(row) = db.query_opt(read, &[&id, &token]).await? else { return Ok(false) };
    let balance = row.get::<_, i64>(0) - i64::from(amount);
    Ok(db.execute(sql("UPDATE accounts SET balance"), &[&id, &token, &balance]).await? == 1)
}

#[test]
fn guide_contains_the_tested_withdrawal() {
    assert!(include_str!("../../../docs/fencing.md").contains(include_str!("guide.rs")));
}

#[tokio::test]
async fn guide_pays_until_the_balance_is_too_low() {
    let mut account = account(withdraw).await;
    let locker = Locker::open("memory://").await.unwrap();
    assert!(pay(&locker, &mut account.admin).await.unwrap());
    assert!(!pay(&locker, &mut account.admin).await.unwrap());
    assert_eq!(account.balance().await, 5);
}

#[tokio::test]
async fn transaction_loses_no_update_in_any_interleaving() {
    assert_eq!(interleave::lost_updates(&account(withdraw).await).await, [""; 0]);
}

#[tokio::test]
#[ignore = "slow"]
async fn paused_transaction_blocks_its_successor_only_until_the_timeout() {
    assert_eq!(interleave::assert_paused_holder_blocks_nobody(&account(withdraw).await).await, 6);
}

#[tokio::test]
async fn transaction_that_reads_before_its_check_loses_an_update() {
    let account = account(async |guard: &FencedGuard, db: &mut Client, amount: u32| {
        let tx = db.transaction().await?;
        let balance: i64 = tx.query_one("SELECT balance FROM accounts", &[]).await?.get(0);
        check(&tx, "account:7", guard.token()).await?;
        tx.execute("UPDATE accounts SET balance = $1", &[&(balance - i64::from(amount))]).await?;
        tx.commit().await?;
        Ok(true)
    })
    .await;
    assert_ne!(interleave::lost_updates(&account).await, [""; 0]);
}

#[tokio::test]
async fn fence_column_loses_no_update_in_any_interleaving() {
    let account = account(async |guard: &FencedGuard, db: &mut Client, amount: u32| {
        withdraw_by_column(sql("UPDATE accounts SET fence"), guard, db, amount).await
    })
    .await;
    assert_eq!(interleave::lost_updates(&account).await, [""; 0]);
    assert_eq!(interleave::assert_paused_holder_blocks_nobody(&account).await, 2);
}

#[tokio::test]
async fn fence_column_that_checks_only_writes_loses_an_update() {
    let account = account(async |guard: &FencedGuard, db: &mut Client, amount: u32| {
        let read = "SELECT balance, $2::bigint FROM accounts WHERE id = $1";
        withdraw_by_column(read, guard, db, amount).await
    })
    .await;
    // Both read, in either order, and Alice writes first.
    assert_eq!(interleave::lost_updates(&account).await, ["ABA", "BAA"]);
}

/// Loses the replies to one replica's `pay` in mid-transaction. Returns whether another can still pay.
async fn pays_beside_a_lost_reply(
    first_pay: impl AsyncFn(&Locker, &mut Client) -> Result<bool, PayError>,
) -> bool {
    let mut account = account(withdraw).await;
    let locker = Locker::open("memory://").await.unwrap();
    let (turnstile, client) = &account.holders[0];
    let mut client = client.lock().await;

    let has_paid = Notify::new();
    let mut result = None;
    let second_pay = async || {
        // Each call waits for 5 s.
        for _ in 0..6 {
            if result.insert(pay(&locker, &mut account.admin).await).is_ok() {
                break;
            }
        }
        has_paid.notify_one();
        // The connection stays open and silent.
        pending::<()>().await;
    };
    tokio::select! {
        _ = turnstile.interrupt_after(UNTIL_THE_READ, first_pay(&locker, &mut client), second_pay) => {}
        () = has_paid.notified() => {}
    }
    result.unwrap().is_ok()
}

#[tokio::test]
#[ignore = "slow"]
async fn lost_reply_blocks_every_replica_unless_the_call_has_max_hold() {
    let unbounded = async |locker: &Locker, db: &mut Client| {
        locker.run("account:7", async |guard| withdraw(guard, db, 10).await).await
    };
    let results = tokio::join!(pays_beside_a_lost_reply(pay), pays_beside_a_lost_reply(unbounded));
    assert_eq!(results, (true, false));
}

/// Runs `job` between the read and the write of a withdrawal of 10. Returns the balance minus all invoices.
async fn net_balance_beside(job: impl AsyncFnOnce(&Client)) -> i64 {
    let account = account(withdraw).await;
    account.admin.batch_execute(billing::TABLES).await.unwrap();
    let locker = Locker::open("memory://").await.unwrap();
    let (turnstile, client) = &account.holders[0];
    let mut client = client.lock().await;

    let run_job = async || job(&account.admin).await;
    let paid = turnstile.interrupt_after(UNTIL_THE_READ, pay(&locker, &mut client), run_job).await;
    assert!(paid.unwrap());

    let fees = "SELECT coalesce(sum(amount), 0)::bigint FROM invoices WHERE customer = 7";
    account.balance().await - account.admin.query_one(fees, &[]).await.unwrap().get::<_, i64>(0)
}

#[tokio::test]
async fn fee_beside_a_withdrawal_is_lost_unless_the_job_inserts_an_invoice() {
    assert_eq!(net_balance_beside(billing::bill_now).await, 15 - 10 - 10);

    let lower_balance = async |db: &Client| {
        db.batch_execute("UPDATE accounts SET balance = balance - 10").await.unwrap();
    };
    assert_eq!(net_balance_beside(lower_balance).await, 15 - 10);
}
