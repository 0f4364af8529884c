//! Mutual exclusion, waiter ordering and cleanup.

use std::{
    assert_matches,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::FutureExt;
use quorumlock::{
    AcquireError, FenceConnection, ResumeError,
    etcd::etcd_client::PutOptions,
    fenced::{memory, postgres::check, redis::Fence},
};
use tokio::time::timeout;

use super::*;
use crate::{
    postgres::Postgres,
    support::{
        Proxy, Server,
        timing::{HOUR, assert_meets_deadline},
    },
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn contenders_acquire_exclusively_in_arrival_order() {
    let etcds = Etcds::start(3);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let holder = locker.acquire_fenced("r").await.unwrap();
    let (is_held, order) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
    let mut tasks = Vec::new();
    // A client queues at most eight waiters on the servers.
    for index in 0..8 {
        let (locker, is_held, order) = (locker.clone(), Arc::clone(&is_held), Arc::clone(&order));
        tasks.push(tokio::spawn(async move {
            let guard = locker.acquire_fenced("r").await.unwrap();
            assert!(!is_held.swap(true, Ordering::SeqCst), "two concurrent holders");
            order.lock().unwrap().push((index, guard.token()));
            sleep(MS(5)).await;
            is_held.store(false, Ordering::SeqCst);
            guard.release().await.unwrap();
        }));
        wait_for_keys(&mut client, index + 2).await;
    }
    let first = holder.token();
    holder.release().await.unwrap();
    for task in tasks {
        task.await.unwrap();
    }
    let order = order.lock().unwrap().clone();
    assert!(order.iter().map(|(index, _)| *index).eq(0..8), "{order:?}");
    assert!(first < order[0].1 && order.is_sorted_by(|a, b| a.1 < b.1), "{order:?}");
    wait_until_clean(&mut client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn try_acquire_reports_a_held_lock() {
    let etcds = Etcds::start(1);
    let (a, b) = (connect(&etcds).await, connect(&etcds).await);
    let guard = a.try_acquire("r").await.unwrap();
    assert_eq!(guard.resource(), "r");
    assert!(guard.remaining() > HALF_TTL && guard.remaining() < MS(9_900), "{guard:?}");
    let error = b.try_acquire("r").await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    assert!(error.to_string().contains("locked for another"), "{error}");
    let began = Instant::now();
    let error =
        b.with_options(LockOptions::new().wait_timeout(MS(300))).acquire("r").await.unwrap_err();
    assert!(error.is_contended() && began.elapsed() >= MS(300), "{error}");
    guard.release().await.unwrap();
    b.try_acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn drop_leaves_no_key_or_lease() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let guard = locker.acquire("r").await.unwrap();
    for after in [0, 1, 2, 5, 10, 300] {
        assert!(timeout(MS(after), locker.acquire("r")).await.is_err(), "it is held");
    }
    wait_for_keys(&mut client, 1).await;
    // Otherwise, one poll can complete the call if this thread is preempted.
    etcds.freeze(0);
    assert_eq!(guard.release().now_or_never(), None, "dropped after sending its request");
    etcds.thaw(0);
    wait_until_clean(&mut client).await;
    drop(locker.acquire("r").await.unwrap());
    drop(locker);
    wait_until_clean(&mut client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn release_detects_a_manually_deleted_key() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let guard = locker.acquire("r").await.unwrap();
    delete_key(&mut client).await;
    let next = locker.try_acquire("r").await.unwrap();
    let error = guard.release().await.unwrap_err();
    assert!(error.is_lost() && error.to_string().contains("no such key"), "{error}");
    next.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_lease_never_recreates_a_key() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let mut seen = Vec::new();
    for _ in 0..2 {
        let guard = locker.acquire("r").await.unwrap();
        let key = keys(&mut client).await.remove(0);
        seen.push((client.get(&*key, None).await.unwrap().kvs()[0].lease(), key));
        guard.release().await.unwrap();
    }
    assert_eq!(seen[0].0, seen[1].0, "one lease serves both");
    assert_ne!(seen[0].1, seen[1].1);
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_recovers_from_a_lost_idle_lease() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    locker.acquire("r").await.unwrap().release().await.unwrap();
    for lease in client.leases().await.unwrap().leases() {
        client.lease_revoke(lease.id()).await.unwrap();
    }
    let began = Instant::now();
    let guard = locker.acquire("r").await.unwrap();
    assert!(began.elapsed() < HALF_TTL, "{:?}", began.elapsed());
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_requeues_after_its_key_is_deleted() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let guard = locker.acquire("r").await.unwrap();
    let waiting = locker.clone();
    // With a long TTL, no renewal detects the deletion first.
    let waiter = tokio::spawn(async move { waiting.with_options(ttl(60_000)).acquire("r").await });
    wait_for_keys(&mut client, 2).await;
    let key = keys(&mut client).await.remove(1);
    client.delete(&*key, None).await.unwrap();
    // The waiter checks its key again after three seconds.
    wait_for_keys(&mut client, 2).await;
    sleep(MS(500)).await;
    assert!(!waiter.is_finished() && !guard.is_lost());
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_release_succeeds_although_its_first_reply_is_lost() {
    let etcds = Etcds::start(1);
    let mut client = observer(&etcds).await;
    let proxy = Proxy::start(etcds.port(0));
    let urls = [format!("http://{}", proxy.addr()), etcds.urls().remove(0)];
    let locker = open(urls).await.unwrap();
    client.put("quorumlock/lock/r/1", "", None).await.unwrap();
    let holder = locker.holder("r").await.unwrap().unwrap();

    proxy.drop_replies();
    assert_eq!(locker.force_release("r", &holder).await.unwrap().done(), 1);
    assert_eq!(keys(&mut client).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_acquire_locks_once_and_its_lease_is_not_reused() {
    let etcds = Etcds::start(1);
    let mut client = observer(&etcds).await;
    let proxy = Proxy::start(etcds.port(0));
    let urls = [format!("http://{}", proxy.addr()), etcds.urls().remove(0)];
    let locker = open(urls).await.unwrap();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    // The first attempt creates the key, but only the retry gets a reply. An unrelated write occurs
    // in between.
    proxy.drop_replies();
    let acquiring = tokio::spawn(async move { locker.acquire("r").await });
    wait_for_keys(&mut client, 1).await;
    client.put("else", "", None).await.unwrap();
    let guard = acquiring.await.unwrap().unwrap();
    let key = keys(&mut client).await.remove(0);
    let lease = client.get(&*key, None).await.unwrap().kvs()[0].lease();
    guard.release().await.unwrap();
    // Simulate an earlier attempt that arrives late.
    let (released, late) = (Instant::now(), PutOptions::new().with_lease(lease));
    while client.put(&*key, "", Some(late.clone())).await.is_ok() {
        assert!(released.elapsed() < MS(3_000), "its key can be made");
        sleep(MS(20)).await;
    }
    assert_eq!(keys(&mut client).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_release_before_a_waiter_watches_is_not_missed() {
    let etcds = Etcds::start(1);
    let (near, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let proxy = Proxy::start(etcds.port(0));
    let far = open([format!("http://{}", proxy.addr())]).await.unwrap();
    let guard = near.acquire("r").await.unwrap();
    let delay = MS(300);
    proxy.delay(delay);
    let waiter = tokio::spawn(async move { far.acquire("r").await });
    wait_for_keys(&mut client, 2).await;
    // The waiter receives its queue position after one delay, and its watch arrives after two.
    sleep(delay).await;
    guard.release().await.unwrap();
    let released = Instant::now();
    let guard = waiter.await.unwrap().unwrap();
    // The hand-off takes four delays. A missed release would last the recheck interval of 3 s.
    assert!(released.elapsed() < MS(3_000), "{:?}", released.elapsed());
    let lost = guard.lost_token();
    guard.release().await.unwrap();
    assert!(!lost.is_cancelled(), "a release is no loss, however long it takes");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_fence_memory_postgres_and_redis() {
    let (etcds, database, server) = (Etcds::start(1), Postgres::start(), Server::start());
    let locker = connect(&etcds).await;
    let mut sql = database.migrated().await;
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    let values = memory::Resources::<&str>::new();
    let late = locker.acquire_fenced("r").await.unwrap();
    let late_token = late.token();
    late.release().await.unwrap();
    let guard = locker.acquire_fenced("r").await.unwrap();
    for (token, is_stale) in [(guard.token(), false), (late_token, true)] {
        let written = values.write("r", token, |value| *value = "x");
        assert_eq!(written.is_err(), is_stale);
        let written = Fence::of("r").set(&redis, "r", "x", token).await;
        assert_eq!(written.is_err_and(|error| error.is_stale()), is_stale);
        let transaction = sql.transaction().await.unwrap();
        let checked = check(&transaction, "r", token).await;
        assert_eq!(checked.is_err_and(|error| error.is_stale()), is_stale);
        transaction.commit().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn swap_that_arrives_after_its_undo_keeps_the_ticket() {
    // The smallest limit that tickets support.
    let etcds = Etcds::with_args(3, &["--unsafe-no-fsync", "--max-txn-ops", "4"]);
    let locker = connect(&etcds).await;
    let mut guard = locker.acquire_fenced("r").await.unwrap();
    // After a stall, etcd handles the swap and its undo concurrently.
    for _ in 0..100 {
        let ticket = guard.detach(HOUR).await.unwrap();
        // Leaves a spare lease, so that the swap is the first request.
        locker.acquire("other").await.unwrap().release().await.unwrap();
        (0..3).for_each(|member| etcds.freeze(member));
        timeout(MS(10), locker.resume(&ticket)).await.unwrap_err();
        sleep(MS(10)).await;
        (0..3).for_each(|member| etcds.thaw(member));
        sleep(MS(30)).await;
        guard = locker.resume(&ticket).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_resume_writes_nothing() {
    let etcds = Etcds::start(1);
    let (holder, client) = (connect(&etcds).await, observer(&etcds).await);
    let ticket = holder.acquire("r").await.unwrap().detach(HOUR).await.unwrap();
    let _guard = holder.resume(&ticket).await.unwrap();
    let revision =
        async || client.kv_client().get("r", None).await.unwrap().header().unwrap().revision();
    // A request that is slow enough to be repeated needs an undo.
    assert_meets_deadline(async || {
        let (rival, before) = (connect(&etcds).await, revision().await);
        let impatient = rival.with_options(LockOptions::new().wait_timeout(MS(0)));
        let error = impatient.resume(&ticket).await.unwrap_err();
        assert_matches!(error, ResumeError::Acquire(AcquireError::Contended(_)), "{error}");
        rival.shutdown().await;
        let writes = revision().await - before;
        if writes == 0 { Ok(()) } else { Err(format!("{writes} new revisions")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_restores_the_ticket_of_an_unfinished_resume() {
    assert_meets_deadline(async || {
        let etcds = Etcds::start(1);
        let (sender, (receiver, proxy)) = (connect(&etcds).await, connect_by_proxy(&etcds).await);
        let ticket = sender.acquire("r").await.unwrap().detach(HOUR).await.unwrap();
        proxy.delay(MS(100));
        let mut resume = Box::pin(receiver.resume(&ticket));
        while sender.holder("r").await.unwrap().unwrap().is_detached() {
            if (&mut resume).now_or_never().is_some() {
                return Err("the reply arrived before the test observed the swap".to_owned());
            }
        }
        receiver.shutdown().await;
        drop(sender.resume(&ticket).await.unwrap());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn release_that_races_a_shutdown_is_not_a_loss() {
    let etcds = Etcds::start(1);
    for _ in 0..8 {
        let locker = connect(&etcds).await;
        let releases = hold(&locker, 20).await.into_iter().map(LockGuard::release);
        let (results, _) = tokio::join!(futures::future::join_all(releases), locker.shutdown());
        let is_lost = |result: &Result<(), quorumlock::ReleaseError>| {
            result.as_ref().is_err_and(quorumlock::ReleaseError::is_lost)
        };
        assert!(!results.iter().any(is_lost), "{results:?}");
    }
}
