//! Runs the same cases through `Locker` on every backend.
//!
//! The cases without faults are in `src/conformance/cases`. To add one, write an `async fn(&Context)` and list
//! it in its module's `CASES`. To add a backend, implement `Store` and list it below.
//! `QUORUMLOCK_CASE=permit tests/run --test conformance` runs only the cases whose names match.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

mod stores;
#[cfg(feature = "postgres")]
mod database;
mod faulty;
mod lifecycle;
mod shutdown;
mod availability;
mod logging;
mod exits;
mod misconfigured;

use faulty::Faulty;
use quorumlock::{
    conformance::Failure,
    internal::conformance::{LOAD_CASES, basic_cases, concurrently, sequentially},
};
use test_support::{self as support, logs};

fn assert_passed(failures: Vec<Failure>) {
    let failures: Vec<String> = failures.into_iter().map(|failure| failure.to_string()).collect();
    assert!(failures.is_empty(), "failed cases:\n{}", failures.join("\n"));
}

/// Defines the tests of a backend. Servers are slow to start, so the cases of a test share them.
///
/// An attribute before the name applies to `contract`.
macro_rules! backend {
    ($(#[$tier:meta])? $name:ident, $store:expr) => {
        // With a single worker, one blocking task stalls the whole runtime.
        backend!($(#[$tier])? $name, $store, tokio::test(flavor = "multi_thread", worker_threads = 1));
    };
    ($(#[$tier:meta])? $name:ident, $store:expr, $test:meta) => {
        mod $name {
            use super::*;

            #[$test]
            async fn lifecycle() {
                let store = $store;
                lifecycle::check(|| stores::Store::builder(&store)).await;
            }

            #[$test]
            $(#[$tier])?
            async fn contract() {
                let cx = Faulty::new($store);
                assert_passed(concurrently(&cx, &basic_cases()).await);
            }

            #[$test]
            #[ignore = "slow"]
            async fn mixed_workloads() {
                let cx = Faulty::new($store);
                assert_passed(sequentially(&*cx, LOAD_CASES).await);
            }

            #[$test]
            #[ignore = "slow"]
            async fn availability() {
                assert_passed(sequentially(&Faulty::new($store), availability::CASES).await);
            }
        }
    };
}

backend!(simulator, quorumlock::sim::SimCluster::new(3), tokio::test(start_paused = true));
backend! { #[ignore = "slow"] single_node, stores::DurableNode::start() }
backend! { #[ignore = "slow"] evicting, stores::Evicting::start() }
backend! { #[ignore = "slow"] quorum, support::Fleet::start(3) }
backend! { #[ignore = "slow"] sentinel, stores::Replicated(support::deployment::Sentinels::manual()) }
backend! { #[ignore = "slow"] cluster, stores::Replicated(support::deployment::Cluster::manual(3)) }
#[cfg(feature = "etcd")]
backend!(etcd, support::etcd::Etcds::with_args(3, &[]));
#[cfg(feature = "postgres")]
backend!(postgres, database::Database::direct());
#[cfg(feature = "postgres")]
backend! { #[ignore = "slow"] pgbouncer, database::Database::pooled() }

/// The cases for availability assume a quorum of nodes, so `tests/redis/failover` covers the faults of shards.
mod sharded_cluster {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    #[ignore = "slow"]
    async fn contract() {
        let cx = Faulty::new(stores::Sharded(support::deployment::Cluster::manual(3)));
        assert_passed(concurrently(&cx, &basic_cases()).await);
    }
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn mysql_lifecycle() {
    let server = support::mysql::MySql::start();
    lifecycle::check(|| stores::Store::builder(&server)).await;
}

#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn sqlite_lifecycle() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/locks.db", directory.path().display());
    lifecycle::check(|| quorumlock::Locker::builder().urls(&url)).await;
}

/// `tests/stores` runs the other cases through the public suite.
#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn mysql_availability() {
    let cx = Faulty::new(support::mysql::MySql::start());
    assert_passed(sequentially(&cx, availability::CASES).await);
}

#[tokio::test(start_paused = true)]
async fn redis_logs_explain_a_lock() {
    logging::check(&Faulty::new(quorumlock::sim::SimCluster::new(3))).await;
}

#[cfg(feature = "etcd")]
#[tokio::test]
#[ignore = "slow"]
async fn etcd_logs_explain_a_lock() {
    logging::check(&Faulty::new(support::etcd::Etcds::with_args(3, &[]))).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "slow"]
async fn postgres_logs_explain_a_lock() {
    logging::check(&Faulty::new(database::Database::direct())).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "slow"]
async fn mysql_logs_explain_a_lock() {
    logging::check(&Faulty::new(support::mysql::MySql::start())).await;
}

/// `tests/sim` and `tests/stores` run the same check on Redis and on a store.
#[cfg(any(feature = "etcd", feature = "postgres"))]
async fn check_backlog_of_releases(cx: Faulty) {
    let (locker, other) = cx.long_ttl_pair().await;
    Box::pin(support::own_releases::assert_backlog_refuses_no_call(&locker, &other)).await;
}

#[cfg(feature = "etcd")]
#[tokio::test]
#[ignore = "slow"]
async fn etcd_backlog_of_releases_refuses_no_call() {
    check_backlog_of_releases(Faulty::new(support::etcd::Etcds::with_args(1, &[]))).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn postgres_backlog_of_releases_refuses_no_call() {
    check_backlog_of_releases(Faulty::new(database::Database::direct())).await;
}
