//! Quarantines and leases on a clock that is set back, and the statement that ends a quarantine.

use std::{assert_matches, time::Duration};

use quorumlock::store::{Entry, MySqlStore, Probe, Store, StoreError};
use sqlx::{MySqlPool, mysql::MySqlPoolOptions};

use super::{store, used};
use crate::support::{
    mysql::MySql,
    timing::{HOUR, SECS},
};

const FAIL_OVER: &str = "UPDATE quorumlock_state SET server = 'other'";

/// A store with one session, whose clock stands still between calls of [`set`](Self::set).
struct Clocked {
    pool: MySqlPool,
    store: MySqlStore,
}

impl Clocked {
    async fn new(server: &MySql) -> Self {
        let pool = MySqlPoolOptions::new().max_connections(1).connect(&server.url()).await.unwrap();
        let this = Self { store: MySqlStore::from_pool(pool.clone()), pool };
        this.set(0).await;
        this
    }

    async fn set(&self, seconds: i64) {
        let query = sqlx::query("SET timestamp = ?").bind(1_900_000_000 + seconds);
        query.execute(&self.pool).await.unwrap();
    }

    /// Probes at this time, and returns the whole seconds that remain of the quarantine.
    async fn quarantine_at(&self, seconds: i64) -> u64 {
        self.set(seconds).await;
        match self.store.probe(&Probe::default()).await {
            Err(StoreError::Quarantined(left)) => left.as_secs(),
            probed => probed.map(|_| 0).unwrap(),
        }
    }
}

fn lock(ttl: Duration) -> Entry {
    Entry::new(Some("a".to_owned()), ttl, "")
}

#[tokio::test]
async fn quarantine_neither_returns_nor_grows_when_the_clock_is_set_back() {
    let server = used(MySql::start());
    let clocked = Clocked::new(&server).await;
    clocked.quarantine_at(0).await;
    server.sql(FAIL_OVER);
    for (time, left) in [(0, 10), (4, 6), (-7_200, 10), (-7_191, 1), (-7_189, 0), (-14_400, 0)] {
        assert_eq!(clocked.quarantine_at(time).await, left, "at {time}");
    }
    assert!(clocked.store.put("x", None, &lock(SECS(10))).await.unwrap().is_some());
}

/// The old primary may have recorded the TTL again, in a write that was lost.
#[tokio::test]
async fn expired_record_of_a_long_ttl_does_not_shorten_its_quarantine() {
    let server = used(MySql::start());
    let clocked = Clocked::new(&server).await;
    clocked.quarantine_at(0).await;
    clocked.store.put("x", None, &lock(HOUR)).await.unwrap().unwrap();
    server.sql(FAIL_OVER);
    for (time, left) in [(200_000, 3_600), (203_599, 1), (203_601, 0)] {
        assert_eq!(clocked.quarantine_at(time).await, left, "at {time}");
    }
}

#[tokio::test]
async fn dead_holder_lasts_one_ttl_after_the_clock_is_set_back() {
    let server = used(MySql::start());
    let clocked = Clocked::new(&server).await;
    clocked.quarantine_at(0).await;
    let version = clocked.store.put("x", None, &lock(SECS(10))).await.unwrap().unwrap();
    clocked.store.put("job", None, &Entry::new(None, SECS(10), "done")).await.unwrap().unwrap();

    let (inspector, mut probe) = (MySqlStore::from_pool(clocked.pool.clone()), Probe::default());
    probe.is_read_only = true;
    clocked.set(-9_000).await;
    inspector.probe(&probe).await.unwrap();
    inspector.get("x").await.unwrap();

    for (time, left) in [(-3_600, 10), (-7_200, 10), (-7_191, 1), (-7_189, 0)] {
        clocked.set(time).await;
        let stored = clocked.store.get("x").await.unwrap().unwrap();
        assert_eq!((stored.version, stored.remaining().as_secs()), (version, left), "at {time}");
        assert_eq!(clocked.store.get("job").await.unwrap().unwrap().remaining(), SECS(10));
    }
}

#[tokio::test]
async fn corrected_clock_shortens_neither_a_lease_nor_a_quarantine() {
    let server = used(MySql::start());
    let clocked = Clocked::new(&server).await;
    clocked.quarantine_at(0).await;
    clocked.store.put("x", None, &lock(SECS(10))).await.unwrap().unwrap();
    server.sql(FAIL_OVER);
    for (time, left) in [(0, 10), (-120, 10), (-118, 8), (3, 7)] {
        assert_eq!(clocked.quarantine_at(time).await, left, "at {time}");
        let stored = clocked.store.get("x").await.unwrap().unwrap();
        assert_eq!(stored.remaining().as_secs(), left, "at {time}");
    }

    let count = || server.sql("SELECT COUNT(*) FROM quorumlock_entries WHERE name <> x'ff00'");
    assert_eq!((clocked.store.list("").await.unwrap().len(), count().trim()), (1, "3"));
    clocked.set(11).await;
    clocked.store.sweep("").await.unwrap();
    assert_eq!(count().trim(), "0");
}

#[tokio::test]
async fn each_version_and_each_quarantine_is_timed_separately() {
    let server = used(MySql::start());
    let clocked = Clocked::new(&server).await;
    clocked.quarantine_at(0).await;
    let (store, entry) = (&clocked.store, lock(SECS(10)));
    let version = store.put("x", None, &entry).await.unwrap();
    clocked.set(-120).await;
    store.get("x").await.unwrap();
    clocked.set(0).await;
    store.put("x", version, &entry).await.unwrap().unwrap();
    clocked.set(-60).await;
    assert_eq!(store.get("x").await.unwrap().unwrap().remaining(), SECS(10));

    for time in [0, -120, -60] {
        server.sql(FAIL_OVER);
        assert_eq!(clocked.quarantine_at(time).await, 10, "at {time}");
    }
}

#[tokio::test]
async fn documented_statement_ends_one_quarantine() {
    let remedy = include_str!("end_quarantine.sql");
    let remedy = format!("SET sql_safe_updates = 1; {remedy}");
    let (server, mut probe) = (used(MySql::start()), Probe::default());
    probe.longest_ttl = HOUR;
    store(&server).probe(&probe).await.unwrap();
    let generation = || server.sql("SELECT epoch FROM quorumlock_state WHERE id = 1");

    let restore = "UPDATE quorumlock_state SET created = 1";
    for (change, has_client) in [(None, false), (Some(FAIL_OVER), true), (Some(restore), false)] {
        let before = generation();
        change.map_or_else(|| server.restart(), |change| drop(server.sql(change)));
        if has_client {
            let probed = store(&server).probe(&probe).await;
            assert_matches!(probed, Err(StoreError::Quarantined(_)));
        }
        server.sql(&remedy);
        store(&server).probe(&probe).await.unwrap();
        assert_ne!(generation(), before, "used tickets can return");
    }
}
