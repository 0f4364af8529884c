//! `fleet admit` on MySQL.

use std::{assert_matches, time::Duration};

use quorumlock::{LockerBuilder, internal::AdmitError, store::StoreError};

use super::*;
use crate::support::{
    futures::eventually_async,
    timing::{LIMIT, SECS},
};

fn builder(server: &MySql) -> LockerBuilder {
    Locker::builder().urls(&server.url())
}

async fn admit(server: &MySql) -> Result<(), AdmitError> {
    builder(server).prepare_admit().await?.apply().await
}

#[tokio::test(flavor = "multi_thread")]
async fn long_quarantine_ends_once_short_locks_have_expired() {
    let server = used(MySql::start());
    builder(&server).max_ttl(HOUR).connect().await.unwrap().shutdown().await;
    let holder = builder(&server).without_renewal().connect().await.unwrap();
    let lost = holder.acquire("x").await.unwrap();
    // A failover loses the lock.
    server.sql("UPDATE quorumlock_state SET server = ''; DELETE FROM quorumlock_entries WHERE name < x'ff'");
    // A client restores the TTL that it has seen recorded, once per quarantine.
    eventually_async("the holder's probe", LIMIT, || !holder.is_ready()).await;

    admit(&server).await.unwrap();
    assert!(lost.is_lost(), "two holders");
    drop(builder(&server).connect().await.unwrap().try_acquire("x").await.unwrap());
    assert_eq!(server.sql("SELECT longest_ttl_ms FROM quorumlock_state WHERE id = 1"), "10000");
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_server_and_long_lock_are_refused() {
    let server = MySql::start();
    assert_matches!(admit(&server).await, Err(AdmitError::Unsupported { .. }));
    assert_eq!(server.sql("SHOW TABLES"), "");

    let locker = builder(&server)
        .new_fleet()
        .key_prefix("other:")
        .max_ttl(HOUR)
        .ttl(HOUR)
        .connect()
        .await
        .unwrap();
    let _ticket = locker.acquire("detached").await.unwrap().detach(HOUR).await.unwrap();
    let guard = locker.acquire("x").await.unwrap();
    assert_matches!(admit(&server).await, Err(AdmitError::Unsupported { .. }));

    server.sql("UPDATE quorumlock_state SET server = ''");
    assert_eq!(admit(&server).await, Err(AdmitError::Held { lock: Some("x".into()), ttl: HOUR }));

    drop(guard);
    locker.shutdown().await;
    admit(&server).await.unwrap();
}

/// Probes as a client with this `max_ttl` does, and returns the rest of the quarantine.
async fn probe(server: &MySql, max_ttl: Duration) -> Duration {
    let mut probe = Probe::default();
    probe.longest_ttl = max_ttl;
    match store(server).probe(&probe).await {
        Err(StoreError::Quarantined(left)) => left,
        result => result.map(|_| Duration::ZERO).unwrap(),
    }
}

async fn start_quarantine(server: &MySql, length: Duration) {
    probe(server, length).await;
    server.sql("UPDATE quorumlock_state SET server = ''");
    probe(server, length).await;
}

fn backdate_quarantine(server: &MySql, elapsed: Duration) {
    let elapsed_ms = elapsed.as_millis();
    server.sql(&format!("UPDATE quorumlock_state SET open_at_ms = open_at_ms - {elapsed_ms}"));
}

fn recorded_ttl(server: &MySql) -> Duration {
    Duration::from_millis(
        server.sql("SELECT longest_ttl_ms FROM quorumlock_state WHERE id = 1").parse().unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn client_with_a_long_ttl_cannot_make_admit_lengthen_the_quarantine() {
    let server = used(MySql::start());
    let client_reconnects = async || {
        eventually_async("the lower TTL", LIMIT, || recorded_ttl(&server) < HOUR).await;
        probe(&server, HOUR).await
    };

    // The short locks have long expired, so the quarantine ends at once.
    start_quarantine(&server, HOUR).await;
    backdate_quarantine(&server, SECS(3_300));
    let (result, left) = tokio::join!(admit(&server), client_reconnects());
    assert_eq!((result, left), (Ok(()), Duration::ZERO));

    // The short locks have not expired yet, so the client restores the original end.
    start_quarantine(&server, HOUR).await;
    let end = || server.sql("SELECT open_at_ms FROM quorumlock_state WHERE id = 1");
    let end_before = end();
    let (result, _) = tokio::join!(admit(&server), client_reconnects());
    assert_eq!(end(), end_before);
    let error = result.unwrap_err().to_string();
    assert!(error.contains("TTL of 3600 s") && error.contains("max_ttl"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn ttl_above_the_recorded_one_does_not_lengthen_the_quarantine() {
    let server = used(MySql::start());
    start_quarantine(&server, SECS(300)).await;
    let plan = builder(&server).ttl(HOUR).prepare_admit().await.unwrap();
    backdate_quarantine(&server, SECS(295));
    timeout(LIMIT, plan.apply()).await.unwrap().unwrap();
    assert_eq!(recorded_ttl(&server), SECS(300));
    assert_eq!(probe(&server, SECS(10)).await, Duration::ZERO);
}
