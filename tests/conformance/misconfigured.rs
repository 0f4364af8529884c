//! A lazy client waits out a permanent error like an outage, so that a caller's retry loop cannot spin.

use quorumlock::{
    Locker,
    internal::conformance::{SECOND, eventually},
};
use tokio::time::Instant;

use crate::support::Server;

async fn assert_lazy_client_waits(url: &str, cause: &str) {
    let locker = Locker::builder().urls(url).wait_timeout(SECOND).connect_lazy().unwrap();
    let is_named = async || locker.try_acquire("x").await.unwrap_err().to_string().contains(cause);
    eventually(cause, is_named).await;
    let started = Instant::now();
    let error = locker.acquire("x").await.unwrap_err();
    assert!(error.is_retryable() && started.elapsed() >= SECOND * 9 / 10, "{error}");
}

#[tokio::test]
async fn lazy_redis_client_waits() {
    let server = Server::start();
    assert_lazy_client_waits(&server.url().replace("://", "://nobody:wrong@"), "WRONGPASS").await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn lazy_postgres_client_waits() {
    let server = crate::support::postgres::Postgres::start();
    let url = format!("postgres://nobody@127.0.0.1:{}/postgres", server.port());
    assert_lazy_client_waits(&url, "\"nobody\"").await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn lazy_mysql_client_waits() {
    let server = crate::support::mysql::MySql::start();
    assert_lazy_client_waits(&server.url().replace("/app", "/other"), "Unknown database").await;
}
