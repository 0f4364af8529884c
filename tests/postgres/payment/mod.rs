//! The manual's payment through another service, interrupted before each of its commands.

use quorumlock::{
    FencedGuard, Locker,
    fenced::{sql::MIGRATION, sqlx::begin},
    store::MemoryStore,
};
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio_util::sync::CancellationToken;

use crate::support::{
    interleave::{Protocol, Turnstile},
    manual::assert_documented,
    postgres::{Postgres, url_of},
};

include!("page.rs");

/// Six commands for the intent, one for the provider, and five for the result.
const COMMANDS: i64 = 12;
const CHARGE: i64 = 6;

tokio::task_local! {
    /// The provider is a table, so that the turnstile can interrupt a call to it too.
    static PROVIDER: PgPool;
}

async fn charge(order: i64, idempotency_key: &str) -> anyhow::Result<String> {
    let charge = "INSERT INTO charges (order_id, key) VALUES ($1, $2)
        ON CONFLICT (key) DO UPDATE SET calls = charges.calls + 1 RETURNING receipt";
    let charge = sqlx::query_scalar(charge).bind(order).bind(idempotency_key);
    Ok(charge.fetch_one(&PROVIDER.get()).await?)
}

#[test]
fn page_contains_the_tested_payment() {
    assert_documented(include_str!("../../../docs/fencing.md"), include_str!("page.rs"));
}

#[tokio::test]
async fn payment_is_charged_and_recorded_once_despite_a_crash_at_any_step() {
    interrupt_each_step(Fault::Crash).await;
}

#[tokio::test]
async fn payment_is_charged_and_recorded_once_despite_a_lost_lock_at_any_step() {
    interrupt_each_step(Fault::LostLock).await;
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Crash,
    /// The holder does not notice the loss, and continues after its successor.
    LostLock,
}

async fn interrupt_each_step(fault: Fault) {
    let server = Postgres::start();
    server.sql(MIGRATION);
    server.sql(
        "CREATE TABLE payments (order_id bigint PRIMARY KEY, receipt text);
         CREATE TABLE charges (
             order_id bigint, key text UNIQUE, calls int DEFAULT 1, receipt text DEFAULT random()
         )",
    );
    let direct = PgPool::connect(&server.url()).await.unwrap();

    // Each order is interrupted after as many commands as its number.
    for order in 0..=COMMANDS {
        let store = MemoryStore::new();
        let first = Locker::builder().store(store.clone()).connect().await.unwrap();
        let successor = Locker::builder().store(store).connect().await.unwrap();
        let turnstile = Turnstile::start(Protocol::Postgres, server.port()).await;
        let url = format!("{}?sslmode=disable&application_name=first", url_of(turnstile.port()));
        // With one connection, a call to the provider inside a transaction would time out.
        let pool = PgPoolOptions::new().max_connections(1).connect(&url).await.unwrap();

        let crash = CancellationToken::new();
        let interruption = async || {
            if fault == Fault::Crash {
                crash.cancel();
            }
            let name = format!("order:{order}");
            if let Some(holder) = successor.holder(&name).await.unwrap() {
                successor.force_release(&name, &holder).await.unwrap();
            }
            // Stands in for the idle limit.
            server.sql(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                 WHERE application_name = 'first' AND state = 'idle in transaction'",
            );
            let unrecorded = "SELECT count(*) FROM charges LEFT JOIN payments p USING (order_id) \
                              WHERE p.order_id IS NULL";
            assert_eq!(server.sql(unrecorded), "0", "order {order} is charged without an intent");
            PROVIDER.scope(direct.clone(), pay(&successor, &direct, order)).await.unwrap();
        };
        let paying = PROVIDER.scope(pool.clone(), pay(&first, &pool, order));
        let work = Box::pin(crash.run_until_cancelled(paying));
        let result = turnstile.interrupt_after(order.try_into().unwrap(), work, interruption).await;
        assert_eq!(result.is_some_and(|paid| paid.is_ok()), order == COMMANDS, "order {order}");

        let charges = server.sql(&format!(
            "SELECT c.receipt = p.receipt FROM charges c JOIN payments p USING (order_id)
             WHERE order_id = {order}"
        ));
        assert_eq!(charges, "t", "order {order}");
    }

    let calls = |order| server.sql(&format!("SELECT calls FROM charges WHERE order_id = {order}"));
    assert_eq!(calls(CHARGE + 1), "2", "only the idempotency key prevents a second charge");
    assert_eq!(calls(COMMANDS), "1", "a recorded payment needs no call");
}
