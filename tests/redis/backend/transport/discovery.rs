//! Master discovery against mock sentinels. `tests/redis/failover` covers real Sentinel and Cluster deployments.

use std::time::Duration;

use quorumlock::{LockGuard, Locker, LockerBuilder, OnceError};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

use crate::support::{
    Server, client::start_fleet, futures::eventually_async, mock_sentinel::MockSentinels,
    timing::assert_meets_deadline,
};

const TTL: Duration = Duration::from_secs(2);
/// How long the client waits for a sentinel.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(30);
/// The time allowed from failover to the next lock, excluding the TTL. An idle machine needs a
/// tenth.
const AFTER_FAILOVER: Duration = Duration::from_secs(8);

fn builder(ttl: Duration) -> LockerBuilder {
    Locker::builder().ttl(ttl).max_ttl(ttl).node_timeout(ttl / 2)
}

async fn connect(url: &str, ttl: Duration) -> Locker {
    builder(ttl).urls(url).connect().await.unwrap()
}

/// Starts two servers, mock sentinels that report the first as master, and a client.
async fn master_and_next(builder: LockerBuilder) -> (Server, Server, MockSentinels, Locker) {
    let [master, next] = [Server::start(), Server::start()];
    let sentinels = MockSentinels::start(master.port());
    start_fleet(&sentinels.url());
    let locker = builder.urls(&sentinels.url()).connect().await.unwrap();
    // An unconfirmed release completes in the background.
    locker.acquire("r").await.unwrap().release().await.ok();
    (master, next, sentinels, locker)
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_from_a_deposed_master_is_rejected() {
    let (master, next, sentinels, locker) = master_and_next(builder(TTL)).await;
    sentinels.name([0], next.port(), 1);
    locker.try_acquire("r").await.unwrap().release().await.unwrap();

    sentinels.name([1], next.port(), 1);
    let error = locker.try_acquire("r").await.unwrap_err();
    assert!(error.to_string().contains(&next.port().to_string()), "{error}");
    eventually_async("the vote to be released", LIMIT, || master.keys().is_empty()).await;
    let guard = locker.acquire("r").await.unwrap();
    assert_eq!((master.keys().len(), next.keys().len()), (0, 1));
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_sentinel_does_not_block_concurrent_acquires() {
    assert_meets_deadline(async || {
        // An attempt that waited for the unresponsive sentinel would time out.
        let builder = Locker::builder().node_timeout(QUERY_TIMEOUT / 2);
        let (_master, _next, sentinels, locker) = master_and_next(builder).await;
        sentinels.silence(0);
        let mut tasks = JoinSet::new();
        for task in 0..100 {
            let locker = locker.clone();
            tasks.spawn(async move { locker.try_acquire(&format!("{task}")).await.is_ok() });
            // Keep a recent request in flight at all times.
            sleep(Duration::from_millis(5)).await;
        }
        let granted = tasks.join_all().await.into_iter().filter(|is_granted| *is_granted).count();
        // Some attempts time out on a busy machine.
        if granted > 80 { Ok(()) } else { Err(format!("{granted} of 100")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_sentinel_replaces_an_unresponsive_one() {
    let builder = Locker::builder().node_timeout(DELAY * 3);
    let (_master, _next, sentinels, locker) = master_and_next(builder).await;
    // Connecting takes several round trips, and so longer than the node timeout.
    sentinels.delay(DELAY);
    sentinels.silence(0);
    let since = Instant::now();
    while locker.try_acquire("r").await.is_err() {
        assert!(since.elapsed() < LIMIT, "no vote counts any more");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_rounds_need_no_new_connection() {
    let master = Server::start();
    let sentinels = MockSentinels::start(master.port());
    sentinels.stall_further_handshakes();
    let locker = builder(10 * TTL).urls(&sentinels.url()).new_fleet().connect().await.unwrap();
    let voting_since = locker.nodes()[0].since;
    sentinels.delay(QUERY_TIMEOUT / 10);

    // The second round starts while the first uses the connections of a majority.
    let asked = sentinels.asked();
    let second = async {
        eventually_async("the first round", LIMIT, || sentinels.asked_more_than(&asked) >= 2).await;
        locker.try_acquire("second").await
    };
    let _guards = tokio::try_join!(locker.try_acquire("first"), second).unwrap();
    assert_eq!(locker.nodes()[0].since, voting_since, "the master was not confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinel_is_usable_although_connecting_to_it_outlasts_a_query() {
    let master = Server::start();
    let sentinels = MockSentinels::start(master.port());
    // A query takes one such reply, and a new connection at least four more.
    sentinels.delay(QUERY_TIMEOUT / 4);
    let builder = Locker::builder().urls(&sentinels.url()).new_fleet().node_timeout(TTL);
    let locker = builder.wait_timeout(LIMIT).connect_lazy().unwrap();
    locker.acquire("r").await.unwrap().release().await.ok();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unanswered_discovery_requests_leak_no_connection() {
    let (master, _next, sentinels, locker) =
        master_and_next(Locker::builder().ttl(TTL).max_ttl(TTL)).await;
    (0..3).for_each(|index| sentinels.silence(index));
    for _ in 0..20 {
        locker.try_acquire("r").await.unwrap_err();
        sleep(Duration::from_millis(50)).await;
    }
    let most = sentinels.connections();
    sentinels.name(0..3, master.port(), 0);
    // Exceed the discovery timeout.
    sleep(TTL + TTL / 4).await;
    let is_rid = async || {
        locker.acquire("r").await.unwrap().release().await.unwrap();
        sentinels.connections() <= 6
    };
    let since = Instant::now();
    while !is_rid().await {
        assert!(since.elapsed() < LIMIT, "{} of {most} are left", sentinels.connections());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn discovered_sentinel_is_queried_immediately() {
    assert_meets_deadline(async || {
        let master = Server::start();
        let sentinels = MockSentinels::start(master.port());
        sentinels.silence(0);
        let locker =
            Locker::builder().urls(&sentinels.url_of(2)).new_fleet().connect_lazy().unwrap();

        // The second seed names the third sentinel.
        eventually_async("a query to the seed", LIMIT, || sentinels.asked()[1] > 0).await;
        let since = Instant::now();
        eventually_async("a query to its peer", LIMIT, || sentinels.asked()[2] > 0).await;
        let took = since.elapsed();

        drop(locker.acquire("r").await.unwrap());
        if took < QUERY_TIMEOUT / 2 { Ok(()) } else { Err(format!("queried after {took:?}")) }
    })
    .await;
}

/// Spawns an acquisition and waits until its master query reaches the sentinels.
async fn while_asked(locker: &Locker, sentinels: &MockSentinels, name: &str) -> JoinHandle<bool> {
    let (locker, name, before) = (locker.clone(), name.to_owned(), sentinels.asked());
    let asks = tokio::spawn(async move { locker.try_acquire(&name).await.is_ok() });
    eventually_async("a request", LIMIT, || sentinels.asked_more_than(&before) >= 2).await;
    asks
}

const DELAY: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn vote_is_confirmed_by_the_first_master_query_sent_after_it() {
    let [master, next] = [Server::start(), Server::start()];
    let sentinels = MockSentinels::start(master.port());
    let builder =
        Locker::builder().urls(&sentinels.url()).new_fleet().ttl(10 * TTL).max_ttl(10 * TTL);
    let locker = builder.node_timeout(TTL).connect().await.unwrap();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    sentinels.delay(DELAY);
    let mut took = Vec::new();
    for round in ["a", "b", "c", "d", "e"] {
        let first = while_asked(&locker, &sentinels, round).await;
        let asked = Instant::now();
        locker.try_acquire("second").await.unwrap().release().await.unwrap();
        took.push(asked.elapsed());
        assert!(first.await.unwrap());
    }
    // Use the fastest sample, because the machine may be busy.
    assert!(took.iter().min() < Some(&(DELAY * 3 / 2)), "{took:?}");

    let first = while_asked(&locker, &sentinels, "f").await;
    sentinels.name(0..3, next.port(), 1);
    let error = locker.try_acquire("second").await.unwrap_err();
    assert!(error.to_string().contains(&next.port().to_string()), "{error}");
    // Either result is valid, because the first vote may also use the newer replies.
    first.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn same_master_is_quarantined_in_a_new_failover_epoch() {
    let (master, _, sentinels, locker) = master_and_next(builder(TTL)).await;
    sentinels.name(0..3, master.port(), 2);
    let replaced = Instant::now();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    assert!(replaced.elapsed() > TTL, "{:?}", replaced.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn hand_off_from_a_deposed_master_is_rejected() {
    let (master, next, sentinels, locker) = master_and_next(builder(TTL)).await;
    let plain = connect(&master.url(), TTL).await;
    let held = plain.acquire("r").await.unwrap();
    let waiting = tokio::spawn(async move { locker.acquire("r").await.unwrap() });
    let is_queued = || master.command(&["ZCARD", "quorumlock:wait:r"]).into_int() == 1;
    eventually_async("a waiter", LIMIT, is_queued).await;

    sentinels.name(0..3, next.port(), 1);
    held.release().await.unwrap();
    let guard = waiting.await.unwrap();
    assert!(next.exists("quorumlock:lock:r"), "it is not the old master's");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn completion_record_on_a_deposed_master_does_not_count() {
    let (_master, next, sentinels, locker) = master_and_next(builder(TTL)).await;
    let work = async |_: &mut LockGuard| {
        sentinels.name(0..3, next.port(), 1);
        Ok::<_, ()>(())
    };
    let result = locker.once("work", LIMIT, work).await;
    // The write is retried, and may reach the new master while the lock is still valid.
    let is_reported = matches!(result, Err(OnceError::NotRemembered { .. }));
    assert!(is_reported || next.exists("quorumlock:done:work"), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_lock_that_only_an_old_master_renews_is_lost_in_time() {
    let (_master, next, sentinels, locker) = master_and_next(builder(TTL)).await;
    let held = locker.acquire("r").await.unwrap();
    // Otherwise the holder would reclaim its lock there.
    next.freeze();
    sentinels.name(0..3, next.port(), 1);
    timeout(TTL + AFTER_FAILOVER, held.lost()).await.unwrap();
    next.thaw();
    // The new master is quarantined until the old lock has expired.
    let new = locker.acquire("r").await.unwrap();
    assert!(held.remaining().is_zero());
    new.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn holder_reclaims_its_lock_on_a_promoted_replica_without_the_key() {
    let [master, next] = [Server::start(), Server::start()];
    let sentinels = MockSentinels::start(master.port());
    let locker = connect(&sentinels.url(), 5 * TTL).await;
    let held = locker.acquire("r").await.unwrap();
    sentinels.name(0..3, next.port(), 1);
    eventually_async("the key", LIMIT, || next.exists("quorumlock:lock:r")).await;
    held.release().await.unwrap();
}

// Checks the failover table in `docs/kleppmann/5-forgetting.md`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn deposed_master_grants_locks_only_without_sentinel() {
    let docs = include_str!("../../../../docs/kleppmann/5-forgetting.md");
    for asks_sentinels in [false, true] {
        let [old, new] = [Server::start(), Server::start()];
        let sentinels = MockSentinels::start(old.port());
        let url = |server: &Server| if asks_sentinels { sentinels.url() } else { server.url() };
        let one = connect(&url(&old), TTL).await;
        one.acquire("r").await.unwrap().release().await.unwrap();

        sentinels.name(0..3, new.port(), 1);
        let two = connect(&url(&new), TTL).await;
        let second = two.acquire("r").await.unwrap();
        let first = one.try_acquire("r").await;
        let both = !second.remaining().is_zero() && first.is_ok_and(|g| !g.remaining().is_zero());
        let seen = if both { "**unsafe**: two holders" } else { "safe" };
        let by = if asks_sentinels { "`redis-sentinel://`" } else { "a DNS name or virtual IP" };
        assert!(docs.contains(&format!("| {by} | {seen} |")), "{by}: {seen}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn query_to_an_unresponsive_sentinel_times_out() {
    let master = Server::start();
    let sentinels = MockSentinels::start(master.port());
    (0..3).for_each(|index| sentinels.silence(index));
    let locker = Locker::builder().urls(&sentinels.url()).connect_lazy().unwrap();
    let has_timed_out = || locker.nodes()[0].state.to_string().contains("no reply within 2s");
    eventually_async("a query timeout", LIMIT, has_timed_out).await;
}
