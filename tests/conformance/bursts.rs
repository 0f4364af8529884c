//! A burst of every kind of call, on each built-in backend.
//!
//! This is a target of its own, because it needs an optimized build and an idle machine. Run it with
//! `.ci/run bursts`.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test that reports its progress")]

use quorumlock::{Locker, LockerBuilder, store::MemoryStore};
use test_support::{Fleet, bursts::Burst, etcd::Etcds, mysql::MySql, postgres::Postgres};

async fn check(calls: usize, builder: impl Fn() -> LockerBuilder) {
    let other = builder().connect().await.unwrap();
    for burst in Burst::matrix(calls) {
        let locker = builder().connect().await.unwrap();
        let report = Box::pin(burst.run(&locker, &other)).await;
        println!("{burst:?}: {:.1?}, {} errors", report.elapsed, report.errors.len());

        assert!(!report.least_validity.is_zero(), "{burst:?} cost an unrelated lock");
        assert_eq!(report.unexplained_error(), None, "{burst:?}");
        let successes = burst.calls.saturating_sub(report.errors.len());
        assert!(successes >= burst.min_successes(), "{burst:?}: {:?}", report.errors.first());
        locker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redis() {
    for nodes in [1, 3] {
        let fleet = Fleet::start(nodes);
        check(10_000, || Locker::builder().urls(&fleet.urls().join(",")).new_fleet()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd() {
    let servers = Etcds::with_args(1, &[]);
    let urls = servers.urls().join(",").replace("http://", "etcd://");
    check(3_000, || Locker::builder().urls(&urls)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres() {
    let server = Postgres::start();
    check(3_000, || Locker::builder().urls(&server.tcp_url()).new_fleet()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql() {
    let server = MySql::start();
    check(3_000, || Locker::builder().urls(&server.url()).new_fleet()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/locks.db", directory.path().display());
    check(3_000, || Locker::builder().urls(&url)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory() {
    let store = MemoryStore::new();
    check(10_000, || Locker::builder().store(store.clone())).await;
}
