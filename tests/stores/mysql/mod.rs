//! Locks on a real MariaDB or MySQL server.

mod setup;
mod failures;
mod data_loss;
mod marker;
mod replicas;
mod cluster;
mod clock;
mod errors;
mod distance;
mod batches;
mod handshakes;
mod overload;
mod pool_settings;
#[cfg(feature = "cli")]
mod admit;

use std::sync::Arc;

use quorumlock::{
    FencingToken, Locker,
    conformance::Suite,
    fenced::sqlx::mysql::{MIGRATION, check},
    store::{Entry, MySqlStore, Probe, Store},
};
use sqlx::{Connection, Executor, MySqlConnection, MySqlPool, mysql::MySqlPoolOptions};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    sql,
    support::{
        client::start_fleet,
        mysql::{MySql, is_mariadb},
        timing::{HOUR, LIMIT},
    },
};

/// Prepares the server's tables, so that clients with default settings find no quarantine.
fn used(server: MySql) -> MySql {
    start_fleet(&server.url());
    server.sql("DELETE FROM quorumlock_entries WHERE name < x'ff'");
    server
}

/// Connects without the quarantine of new tables.
async fn open_new(url: &str) -> Locker {
    Locker::builder().urls(url).new_fleet().connect().await.unwrap()
}

fn store(server: &MySql) -> MySqlStore {
    MySqlStore::open(&server.url().parse().unwrap())
}

fn logging(id: u32) -> MySql {
    MySql::with_args(&["--log-bin=binlog", &format!("--server-id={id}")])
}

fn rows(server: &MySql) -> Result<String, String> {
    server
        .run("app", "SELECT name, version FROM quorumlock_entries WHERE name < x'ff' ORDER BY name")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn passes_the_public_suite() {
    let server = Arc::new(MySql::start());
    let shared = Arc::clone(&server);
    let restart = move || {
        let server = Arc::clone(&server);
        async { spawn_blocking(move || server.restart()).await.unwrap() }
    };
    Suite::new(move || store(&shared)).disruption(restart).run().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn application_pool_keeps_the_contract_at_read_committed() {
    let server = MySql::with_args(&[
        "--transaction-isolation=READ-COMMITTED",
        "--sql-mode=ANSI,TRADITIONAL",
    ]);
    let pool = MySqlPool::connect(&server.url()).await.unwrap();
    Suite::new(move || MySqlStore::from_pool(pool.clone())).check_contract().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn thousand_locks_survive_a_busy_application() {
    let server = used(MySql::start());
    let pool = MySqlPoolOptions::new().max_connections(1).connect(&server.url()).await.unwrap();
    let _exhausted = pool.acquire().await.unwrap();
    let locker =
        Locker::builder().store(MySqlStore::with_settings_of(&pool)).connect().await.unwrap();
    sql::thousand_locks_survive_a_busy_application(&locker).await;
    // The pool and this query have one connection each.
    let status = server.sql("SHOW GLOBAL STATUS LIKE 'Max_used_connections'");
    assert!(status.split('\t').nth(1).unwrap().parse::<u32>().unwrap() <= 17 + 2, "{status}");
}

#[tokio::test]
async fn versions_increase_across_deletion_even_if_the_clock_is_behind() {
    let server = used(MySql::start());
    let (store, entry) = (store(&server), Entry::new(None, HOUR, ""));
    sql::sweep_deletes_only_expired_rows(&store).await;
    store.probe(&Probe::default()).await.unwrap();
    let ahead = 1_u64 << 52;
    server.sql(&format!("UPDATE quorumlock_entries SET version = {ahead} WHERE name = 'kept'"));
    assert!(store.delete("kept", ahead).await.unwrap());
    assert!(store.put("kept", None, &entry).await.unwrap() > Some(ahead));

    let ahead = ahead + 100;
    server.sql(&format!(
        "UPDATE quorumlock_entries SET version = {ahead}, expires_ms = 0 WHERE name = 'kept'"
    ));
    store.sweep("").await.unwrap();
    assert!(store.put("kept", None, &entry).await.unwrap() > Some(ahead));
}

#[tokio::test]
async fn stale_tokens_are_rejected() {
    let server = MySql::start();
    sql::check_fences!(mysql, MySqlPool::connect(&server.url()).await.unwrap());
}

#[tokio::test]
async fn documented_timeout_ends_the_transaction_of_a_paused_holder() {
    let limit = if is_mariadb() { "idle_transaction_timeout" } else { "wait_timeout" };
    let docs = include_str!("../../../src/fenced/sqlx/mysql.rs");
    assert!(docs.contains(&format!("`SET SESSION {limit} = 30`")));

    let server = MySql::start();
    server.sql(MIGRATION);
    let mut alice = MySqlConnection::connect(&server.url()).await.unwrap();
    let mut bob = MySqlConnection::connect(&server.url()).await.unwrap();
    let mut paused = check(alice.begin().await.unwrap(), "a", FencingToken::new(1)).await.unwrap();
    // A short limit that was set earlier could end the session of a slow test.
    let shorten: &str = format!("SET SESSION {limit} = 1").leak();
    paused.execute(shorten).await.unwrap();

    let later = check(bob.begin().await.unwrap(), "a", FencingToken::new(2));
    timeout(LIMIT, later).await.unwrap().unwrap().commit().await.unwrap();
    paused.commit().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn renewals_fill_four_batches() {
    let unconnected = MySqlStore::open(&"mysql://127.0.0.1:1/app".parse().unwrap());
    sql::renewals_share_one_commit(unconnected.profile(), 128).await;
}
