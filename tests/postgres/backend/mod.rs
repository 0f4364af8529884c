//! The PostgreSQL lock backend. `tests/conformance` covers the behaviour that all backends share.

mod setup;
mod connections;
mod interference;
mod standbys;
mod struggling;
mod doctor;
mod durability;
mod quarantine;
mod data_loss;
mod upgrade;
mod leases;
mod readers;
mod own_attempts;
mod jobs;
mod tickets;
#[cfg(feature = "rustls")]
mod tls;
#[cfg(not(feature = "rustls"))]
mod without_rustls;
#[cfg(feature = "cli")]
mod cli;
#[cfg(all(feature = "cli", feature = "rustls"))]
mod libpq;
mod read_only;
mod rotation;
#[cfg(all(feature = "sqlx", feature = "rustls"))]
mod pool_settings;

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use quorumlock::{
    AcquireError, ConnectError, FencedGuard, FencingToken, LockGuard, LockOptions, Locker,
    LockerBuilder, NodeState, Once,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::support::{
    Proxy,
    futures::eventually_async,
    postgres::{Postgres, url_of},
    quarantine::connect_despite_quarantine,
    timing::{GENEROUS_TIMEOUT, HOUR, LIMIT, SECOND},
};

/// The TTL exceeds [`LIMIT`], so that expiry cannot hide a missing release.
fn builder(url: &str) -> LockerBuilder {
    Locker::builder()
        .urls(url)
        .new_fleet()
        .ttl(60 * SECOND)
        .max_ttl(60 * SECOND)
        .wait_timeout(LIMIT)
        .connect_timeout(LIMIT)
        .dedicated_thread()
}

async fn connect(port: u16) -> Locker {
    builder(&url_of(port)).connect().await.unwrap()
}

async fn start() -> (Postgres, Locker) {
    let server = Postgres::start();
    let builder = builder(&url_of(server.port())).node_timeout(GENEROUS_TIMEOUT);
    (server, builder.connect().await.unwrap())
}

async fn start_with_proxy() -> (Postgres, Proxy, Locker) {
    let server = Postgres::start();
    let proxy = Proxy::start(server.port());
    let locker = connect(proxy.port()).await;
    until_idle(&server, &locker).await;
    (server, proxy, locker)
}

/// Waits for the first sweep of the server's only client, because a fault would strand the calls for the
/// lock "a" behind it.
async fn until_idle(server: &Postgres, locker: &Locker) {
    let sweeps = "pg_stat_activity WHERE query LIKE '%sweep()%' AND pid <> pg_backend_pid()";
    until_rows(server, 1, sweeps).await;
    locker.holder("a").await.unwrap();
}

fn ttl(seconds: u32) -> LockOptions {
    LockOptions::new().ttl(seconds * SECOND)
}

fn spawn_acquire(locker: &Locker, name: &str) -> JoinHandle<Result<LockGuard, AcquireError>> {
    let (locker, name) = (locker.clone(), name.to_owned());
    tokio::spawn(async move { locker.acquire(&name).await })
}

async fn until_rows(server: &Postgres, count: usize, source: &str) {
    eventually_async(&format!("{count} rows in {source}"), LIMIT, || {
        server.sql(&format!("SELECT count(*) FROM {source}")) == count.to_string()
    })
    .await;
}

/// Waits for the next successful renewal.
async fn renewed(guard: &LockGuard) {
    let mut previous = guard.remaining();
    eventually_async("a renewal", LIMIT, || {
        let remaining = guard.remaining();
        assert!(!remaining.is_zero(), "lost {guard:?}");
        remaining > std::mem::replace(&mut previous, remaining)
    })
    .await;
}

fn is_quarantined(locker: &Locker) -> bool {
    matches!(locker.nodes()[0].state, NodeState::Quarantined { .. })
}

/// The remaining quarantine in whole seconds, rounded up, as the server would report it to a new client.
fn quarantine(server: &Postgres) -> u64 {
    server.sql("SELECT quorumlock.quarantine_ms(false)").parse::<u64>().unwrap().div_ceil(1_000)
}

/// Creates the role `app` with the documented privileges, and returns its URL.
fn add_app(server: &Postgres) -> String {
    server.sql("CREATE USER app");
    documented_grants().for_each(|grant| drop(server.sql(grant)));
    url_as("app", server)
}

fn documented_grants() -> impl Iterator<Item = &'static str> {
    include_str!("../../../docs/backends/postgres.md")
        .lines()
        .filter(|line| line.starts_with("GRANT "))
}

fn url_as(login: &str, server: &Postgres) -> String {
    server.tcp_url().replace("quorumlock", login)
}

async fn run_once(locker: &Locker) -> Once<()> {
    locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap()
}

async fn assert_refused(builder: LockerBuilder, cause: &str) {
    let options = format!("{builder:?}");
    let error = builder.connect().await.unwrap_err();
    let text = format!("{error} {error:?} {options}");
    assert!(!matches!(error, ConnectError::NoQuorum { .. }), "{text}");
    assert!(text.contains(cause) && !text.contains("hunter"), "expected {cause:?}: {text}");
}
