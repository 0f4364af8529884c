//! Waiter ordering, hand-off latency, request counts and cleanup.
#![expect(
    clippy::disallowed_methods,
    clippy::indexing_slicing,
    reason = "these tasks end with the test's runtime, and a failing test may panic"
)]

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{LockGuard, LockOptions, Locker, LockerBuilder};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    logs::Logs,
    support::{
        Fleet, Server,
        acl::user_url,
        checks::{all_vote, is_idle, key, no_keys, wait_until_clean},
        client::{self, connect_all},
        futures::eventually_async,
        timing::HALF_TTL,
    },
};

/// The 2 s retry interval, plus slack for a busy machine.
const CAP: Duration = Duration::from_secs(3);
/// Shorter than the retry interval. The simulation checks the exact latency.
const PROMPTLY: Duration = Duration::from_millis(1_500);
/// A TTL long enough that no renewal occurs during a test.
const LONG: Duration = Duration::from_mins(1);

fn builder() -> LockerBuilder {
    client::builder().max_ttl(LONG)
}

async fn connect(fleet: &Fleet) -> Locker {
    connect_all(builder().nodes(fleet.urls())).await
}

async fn hold(locker: &Locker) -> LockGuard {
    locker.with_options(LockOptions::new().ttl(LONG)).acquire("r").await.unwrap()
}

/// Also waits for the slowest node, where a waiter could otherwise overtake the holder.
async fn hold_on_all(locker: &Locker, fleet: &Fleet) -> LockGuard {
    let guard = hold(locker).await;
    let is_everywhere = || fleet.iter().all(|server| server.exists(&key("r")));
    eventually_async("the lock on all nodes", HALF_TTL, is_everywhere).await;
    guard
}

/// Spawns a waiter that returns its guard and acquisition time.
fn wait(locker: &Locker) -> JoinHandle<(LockGuard, Instant)> {
    let locker = locker.clone();
    tokio::spawn(async move {
        let guard = locker.with_options(LockOptions::new().ttl(LONG)).acquire("r").await.unwrap();
        (guard, Instant::now())
    })
}

/// Releases the lock and asserts that the waiter acquires it promptly.
async fn hand_over(held: LockGuard, waiting: JoinHandle<(LockGuard, Instant)>) -> LockGuard {
    let released = Instant::now();
    held.release().await.unwrap();
    let (guard, acquired) = timeout(CAP, waiting).await.unwrap().unwrap();
    let took = acquired.duration_since(released);
    assert!(took < PROMPTLY, "{took:?}");
    guard
}

/// Spawns a waiter that records its turn and releases immediately.
fn pass_on(locker: &Locker, number: usize, acquired: &Arc<Mutex<Vec<usize>>>) -> JoinHandle<()> {
    let (locker, acquired) = (locker.clone(), Arc::clone(acquired));
    tokio::spawn(async move {
        let guard = locker.acquire("r").await.unwrap();
        acquired.lock().unwrap().push(number);
        guard.release().await.unwrap();
    })
}

fn queue_of(server: &Server) -> i64 {
    server.command(&["ZCARD", "quorumlock:wait:r"]).into_int()
}

/// Waits until each node has `count` queued waiters.
async fn all_wait(fleet: &Fleet, count: i64) {
    let what = format!("{count} in each queue");
    eventually_async(&what, HALF_TTL, || fleet.iter().all(|server| queue_of(server) == count))
        .await;
}

/// Counts the client connections on each node.
fn connections(fleet: &Fleet) -> Vec<usize> {
    fleet.iter().map(Server::clients).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_uses_one_connection_per_node_and_leaves_no_queue_entry() {
    let fleet = Fleet::start(3);
    let (holder, waiter) = (connect(&fleet).await, connect(&fleet).await);
    let held = hold_on_all(&holder, &fleet).await;
    let waiting = wait(&waiter);
    all_wait(&fleet, 1).await;
    assert_eq!(connections(&fleet), [2; 3], "one of each");
    let guard = hand_over(held, waiting).await;
    guard.release().await.unwrap();
    wait_until_clean(&waiter, &fleet, HALF_TTL);
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_waiter_rejoins_the_queue() {
    let fleet = Fleet::start(3);
    let (holder, waiter) = (connect(&fleet).await, connect(&fleet).await);
    let held = hold_on_all(&holder, &fleet).await;
    let waiting = wait(&waiter);
    all_wait(&fleet, 1).await;
    for server in &fleet {
        server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]).into_int();
    }
    eventually_async("new connections", HALF_TTL, || connections(&fleet) == [2; 3]).await;
    // The holder was also disconnected, but keeps its lock. It hands off only on nodes that vote.
    eventually_async("all votes", HALF_TTL, || all_vote(&holder) && all_vote(&waiter)).await;
    sleep(Duration::from_millis(250)).await;
    let guard = hand_over(held, waiting).await;
    guard.release().await.unwrap();
    wait_until_clean(&waiter, &fleet, HALF_TTL);
}

// Waiters for the same lock must not cause retry storms.
#[tokio::test]
async fn local_waiters_acquire_in_order_with_two_operations_each() {
    const WAITERS: usize = 150;
    let fleet = Fleet::start(3);
    let (holder, waiter) = (connect(&fleet).await, connect(&fleet).await);
    let held = hold_on_all(&holder, &fleet).await;
    let acquired = Arc::default();
    let grants = || fleet.iter().map(|server| server.calls("zpopmin")).sum::<u64>();
    let waiting: Vec<_> = (0..WAITERS).map(|number| pass_on(&waiter, number, &acquired)).collect();
    // The remaining waiters queue locally.
    all_wait(&fleet, 8).await;
    let before = grants();
    held.release().await.unwrap();
    for task in waiting {
        timeout(CAP, task).await.unwrap().unwrap();
    }
    assert_eq!(*acquired.lock().unwrap(), (0..WAITERS).collect::<Vec<_>>());

    // On Redis 6, each waiter also calls `ZPOPMIN` to check its permission.
    if !fleet[0].is_at_least(7) {
        return;
    }
    let handed_over = grants() - before;
    assert!(handed_over < 3 * 165, "{handed_over} for {WAITERS}"); // a tenth more than needed
}

#[tokio::test]
async fn cancelled_waiter_does_not_block_the_queue() {
    let fleet = Fleet::start(3);
    let (holder, waiter) = (connect(&fleet).await, connect(&fleet).await);
    let held = hold_on_all(&holder, &fleet).await;
    let acquired = Arc::default();
    let waiting: Vec<_> = (0..5).map(|number| pass_on(&waiter, number, &acquired)).collect();
    all_wait(&fleet, 5).await;
    // Cancel the first waiter and one in the middle.
    waiting[0].abort();
    waiting[2].abort();
    all_wait(&fleet, 3).await;
    let released = Instant::now();
    held.release().await.unwrap();
    for task in waiting {
        drop(timeout(CAP, task).await.unwrap());
    }
    assert!(released.elapsed() < PROMPTLY, "{:?}", released.elapsed());
    assert_eq!(*acquired.lock().unwrap(), [1, 3, 4]);
    let clean = || is_idle(&waiter) && no_keys(&fleet);
    eventually_async("nothing to be left", HALF_TTL, clean).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_waiter_times_out_with_the_cause() {
    let fleet = Fleet::start(3);
    let (holder, waiter) = (connect(&fleet).await, connect(&fleet).await);
    let _held = hold_on_all(&holder, &fleet).await;
    let first = wait(&waiter);
    all_wait(&fleet, 1).await;
    let wait_timeout = Duration::from_millis(300);
    let started = Instant::now();
    let options = LockOptions::new().wait_timeout(wait_timeout);
    let error = waiter.with_options(options).acquire("r").await.unwrap_err();
    let took = started.elapsed();
    assert!(error.is_contended(), "{error}");
    assert!(error.nodes().unwrap().iter().count() == 3, "{error}");
    assert!(took >= wait_timeout && took < HALF_TTL, "{took:?}");
    all_wait(&fleet, 1).await;
    assert!(!first.is_finished());
    first.abort();
}

/// Connects as a user with the documented ACL plus `changes`.
async fn with_permissions(fleet: &Fleet, changes: &[&str]) -> Locker {
    let urls = fleet.iter().map(|server| user_url(server, "locks", changes));
    connect_all(builder().nodes(urls)).await
}

/// Asserts that a waiter acquires within `limit` of the release.
async fn acquires_within(limit: Duration, fleet: &Fleet, changes: &[&str]) {
    let (holder, waiter) =
        (with_permissions(fleet, changes).await, with_permissions(fleet, changes).await);
    let held = hold_on_all(&holder, fleet).await;
    let waiting = wait(&waiter);
    sleep(Duration::from_millis(700)).await;
    let released = Instant::now();
    held.release().await.unwrap();
    let (guard, acquired) = timeout(CAP, waiting).await.unwrap().unwrap();
    let took = acquired.saturating_duration_since(released);
    assert!(took < limit, "{took:?}"); // by notification or polling
    guard.release().await.unwrap();
    let clean = || is_idle(&waiter) && no_keys(fleet);
    eventually_async("nothing to be left", HALF_TTL, clean).await;
}

/// Revokes the permissions for the wait queue.
const NEW: [&str; 4] = ["-time", "-zadd", "-zpopmin", "-zremrangebylex"];

#[tokio::test]
async fn waiter_polls_and_warns_without_queue_permissions() {
    let fleet = Fleet::start(3);
    let warnings = Logs::default();
    let _log = warnings.capture_warnings();
    acquires_within(PROMPTLY, &fleet, &NEW).await;

    // Redis 6 cannot list the missing permissions.
    if !fleet[0].is_at_least(7) {
        return;
    }
    let messages = warnings.messages();
    let named = "TIME, ZADD, ZPOPMIN, ZREMRANGEBYLEX";
    assert!(messages.iter().any(|warning| warning.contains(named)), "{messages:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_polls_without_channel_permissions() {
    let fleet = Fleet::start(3);
    acquires_within(PROMPTLY, &fleet, &["resetchannels"]).await;
    acquires_within(PROMPTLY, &fleet, &["-subscribe"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_handed_off_under_a_prefix_with_whitespace() {
    let server = Server::start();
    for prefix in ["billing service:", "a  b c:", "100% (\u{a0}é):"] {
        let builder = builder().key_prefix(prefix);
        let locker = builder.urls(&server.url()).connect().await.unwrap();
        let (held, waiting) = (hold(&locker).await, wait(&locker));
        let queue = format!("{prefix}wait:r");
        eventually_async("the waiter", HALF_TTL, || server.exists(&queue)).await;
        // The scripts split an entry at any whitespace.
        let entry = server
            .command(&["ZRANGE", &queue, "0", "0"])
            .into_array()
            .remove(0)
            .into_text()
            .unwrap();
        assert_eq!(entry.split([' ', '\t', '\n', '\x0b', '\x0c', '\r']).count(), 7, "{entry}");
        server.command(&["ZADD", &queue, "0", "00 not an entry"]);
        let owner = held.owner_id().to_string();
        held.release().await.unwrap();
        let next = server.get(&format!("{prefix}lock:r")).expect("a hand-off");
        assert!(!next.starts_with(&owner) && entry.starts_with(&next), "{next}");
        timeout(CAP, waiting).await.unwrap().unwrap().0.release().await.unwrap();
    }
}
