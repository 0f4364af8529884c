//! Client setup and assertions shared by the scenarios.

use std::{thread, time::Duration};

use quorumlock::{LockGuard, Locker, LockerBuilder};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Reply, Server, deployment::wait_for};

pub(crate) const TTL: Duration = Duration::from_secs(3);
/// Long enough for an unrenewed lock to expire, or for a wrongly adopted master to leave quarantine.
pub(crate) const PAST_TTL: Duration = Duration::from_secs(4);
/// The timeout for anything that must happen eventually.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);
pub(crate) const POLL: Duration = Duration::from_millis(100);

pub(crate) fn builder(url: &str) -> LockerBuilder {
    let builder = Locker::builder().urls(url).new_fleet().ttl(TTL).max_ttl(TTL);
    builder.node_timeout(TTL / 4).connect_timeout(2 * PAST_TTL)
}

pub(crate) async fn connect(url: &str) -> Locker {
    builder(url).connect().await.unwrap()
}

pub(crate) async fn acquire(client: &Locker, name: &str) -> LockGuard {
    acquire_within(client, name, LIMIT).await
}

async fn acquire_within(client: &Locker, name: &str, limit: Duration) -> LockGuard {
    let Ok(result) = timeout(limit, client.acquire(name)).await else {
        panic!("{name:?} was not granted within {limit:?}: {:?}", client.nodes());
    };
    result.unwrap()
}

/// Runs `fail_over`, acquires a new lock, and returns the length of the new master's quarantine.
///
/// The time counts from the last poll that found no waiting marker, so it excludes a slow failover.
pub(crate) async fn measure_quarantine(
    client: &Locker,
    servers: &[Server],
    marker_key: &str,
    fail_over: impl FnOnce(),
) -> Duration {
    let is_quarantined = |server: &Server| {
        // Sentinel closes the connections of each server that it reconfigures.
        let read = || server.try_command(&["GET", marker_key]);
        let reply = read().or_else(|_| read());
        matches!(reply, Ok(Reply::Text(marker)) if marker.contains("state: waiting"))
    };
    assert!(!servers.iter().any(is_quarantined), "a quarantine precedes the failover");

    let mut began_after = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| {
            wait_for("the quarantine of the new master", || {
                let polled = Instant::now();
                let has_begun = servers.iter().any(is_quarantined);
                if !has_begun {
                    began_after = polled;
                }
                has_begun
            });
        });
        fail_over();
    });

    drop(acquire(client, "new").await);
    began_after.elapsed()
}

/// Repeats `check` for `duration`, to verify that something does not happen.
pub(crate) async fn throughout(duration: Duration, mut check: impl AsyncFnMut()) {
    let started = Instant::now();
    while started.elapsed() < duration {
        sleep(POLL).await;
        check().await;
    }
}

#[track_caller]
pub(crate) fn assert_held(guard: &LockGuard) {
    assert!(
        !guard.is_lost() && !guard.remaining().is_zero(),
        "lost {guard:?}: {:?}",
        guard.nodes()
    );
}

/// `held` is renewed, and new locks are granted faster than a quarantine would allow.
pub(crate) async fn assert_uninterrupted(client: &Locker, held: &LockGuard) {
    throughout(PAST_TTL, async || {
        drop(acquire_within(client, "probe", TTL * 2 / 3).await);
        assert_held(held);
    })
    .await;
}

/// `rival` is not granted the lock while `held` is valid.
pub(crate) async fn assert_exclusive(rival: &Locker, held: &LockGuard) {
    if let Ok(second) = rival.try_acquire(held.resource()).await {
        assert!(held.remaining().is_zero(), "two holders: {held:?} and {second:?}");
    }
}

/// Neither the running clients nor a new client of `url` are granted a free lock.
pub(crate) async fn assert_unavailable(url: &str, running: &[&Locker]) {
    let new_client = async {
        loop {
            if let Ok(client) = builder(url).connect().await {
                client.acquire("free-for-new").await.expect_err("a new client got a lock");
            }
            sleep(POLL).await;
        }
    };
    let running_clients = throughout(PAST_TTL, async || {
        for client in running {
            client.try_acquire("free").await.expect_err("a running client got a lock");
        }
    });
    tokio::select! {
        () = new_client => {}
        () = running_clients => {}
    }
}
