//! `fleet admit` on MySQL.

use quorumlock::{AdmitError, LockerBuilder};

use super::*;

fn builder(server: &MySql) -> LockerBuilder {
    Locker::builder().urls(&server.url())
}

async fn admit(server: &MySql) -> Result<(), AdmitError> {
    builder(server).prepare_admit().await?.apply().await
}

#[tokio::test(flavor = "multi_thread")]
async fn long_quarantine_ends_once_short_locks_have_expired() {
    let server = MySql::start();
    builder(&server).max_ttl(HOUR).connect().await.unwrap().shutdown().await;
    let holder = builder(&server).without_renewal().connect().await.unwrap();
    let lost = holder.acquire("x").await.unwrap();
    // A failover loses the lock.
    server.sql("UPDATE quorumlock_state SET server = ''; DELETE FROM quorumlock_entries");

    admit(&server).await.unwrap();
    assert!(lost.is_lost(), "two holders");
    drop(builder(&server).connect().await.unwrap().try_acquire("x").await.unwrap());
    assert_eq!(server.sql("SELECT longest_ttl_ms FROM quorumlock_state"), "10000");
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_server_and_long_lock_are_refused() {
    let server = MySql::start();
    assert!(matches!(admit(&server).await, Err(AdmitError::Unsupported { .. })));
    assert_eq!(server.sql("SHOW TABLES"), "");

    let locker =
        builder(&server).key_prefix("other:").max_ttl(HOUR).ttl(HOUR).connect().await.unwrap();
    let _ticket = locker.acquire("detached").await.unwrap().detach(HOUR).await.unwrap();
    let guard = locker.acquire("x").await.unwrap();
    assert!(matches!(admit(&server).await, Err(AdmitError::Unsupported { .. })));

    server.sql("UPDATE quorumlock_state SET server = ''");
    assert_eq!(admit(&server).await, Err(AdmitError::Held { lock: Some("x".into()), ttl: HOUR }));

    drop(guard);
    locker.shutdown().await;
    admit(&server).await.unwrap();
}
