//! The manual's transfer between two accounts.

use anyhow::Context;
use futures::future::join_all;
use quorumlock::{
    AllGuard, FencedGuard, LockOptions, Locker, RunError,
    fenced::{
        sql::MIGRATION,
        sqlx::{begin, check},
    },
};
use sqlx::PgPool;

use crate::support::{manual::assert_documented, postgres::Postgres, timing::MS};

include!("page.rs");

#[test]
fn page_contains_the_tested_transfer() {
    assert_documented(include_str!("../../../docs/fencing.md"), include_str!("page.rs"));
}

#[tokio::test]
async fn opposite_transfers_keep_the_total_and_report_an_overdraft() {
    let server = Postgres::start();
    server.sql(MIGRATION);
    server.sql("CREATE TABLE accounts AS SELECT id::int8, 100::int8 AS balance FROM generate_series(1, 2) id");
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let locker = Locker::open("memory://").await.unwrap();

    let transfers = [(1, 2, 30), (2, 1, 10), (1, 2, 5)];
    let calls = transfers.map(|(from, to, amount)| transfer(&locker, &pool, from, to, amount));
    assert!(join_all(calls).await.iter().all(Result::is_ok));
    assert!(transfer(&locker, &pool, 1, 2, 76).await.is_err());
    for (from, to) in [(1, 3), (3, 1)] {
        assert!(transfer(&locker, &pool, from, to, 5).await.is_err(), "account 3 does not exist");
    }
    server.sql("INSERT INTO accounts VALUES (3, NULL)");
    for (from, to) in [(1, 3), (3, 1)] {
        assert!(transfer(&locker, &pool, from, to, 5).await.is_err(), "account 3 has no balance");
    }
    transfer(&locker, &pool, 1, 2, 0).await.unwrap();
    transfer(&locker, &pool, 1, 1, 5).await.unwrap();

    let balances = server.sql("SELECT string_agg(balance::text, ' ' ORDER BY id) FROM accounts");
    assert_eq!(balances, "75 125");
    assert_eq!(server.sql("SELECT count(*) FROM quorumlock_fence"), "2");
}

#[tokio::test]
async fn contended_transfer_has_the_error_of_run_and_can_be_spawned() {
    let pool = PgPool::connect_lazy("postgres://127.0.0.1:1").unwrap();
    let locker = Locker::open("memory://").await.unwrap();
    let _held = locker.acquire("account:2").await.unwrap();

    let locker = locker.with_options(LockOptions::new().wait_timeout(MS(1)));
    let task = tokio::spawn(async move { transfer(&locker, &pool, 1, 2, 5).await });
    let error = task.await.unwrap().unwrap_err();
    assert!(error.downcast_ref().is_some_and(RunError::is_contended), "{error:?}");
}
