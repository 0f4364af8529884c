//! Killed or frozen members, and partitioned or paused clients.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use super::*;
use crate::support::timing::assert_meets_deadline;

/// Returns the leader's index.
pub(super) async fn leader(etcds: &Etcds) -> usize {
    for (index, url) in etcds.urls().iter().enumerate() {
        let status = Client::connect([url], None).await.unwrap().status().await.unwrap();
        if status.header().unwrap().member_id() == status.leader() {
            return index;
        }
    }
    panic!("no leader");
}

/// Runs twenty contenders and applies a fault to the leader midway.
async fn contend_while(happens: fn(&Etcds, usize)) {
    let etcds = Etcds::start(3);
    let leader = leader(&etcds).await;
    let (is_held, mut tasks) = (Arc::new(AtomicBool::new(false)), Vec::new());
    for _ in 0..20 {
        let (locker, is_held) = (connect(&etcds).await, Arc::clone(&is_held));
        tasks.push(tokio::spawn(async move {
            let mut tokens = Vec::new();
            for _ in 0..5 {
                let guard = locker.acquire_fenced("r").await.unwrap();
                assert!(!is_held.swap(true, Ordering::SeqCst), "two concurrent holders");
                sleep(MS(2)).await;
                is_held.store(false, Ordering::SeqCst);
                tokens.push(guard.token());
                guard.release().await.ok();
            }
            tokens
        }));
    }
    sleep(MS(100)).await;
    happens(&etcds, leader);
    let mut tokens = Vec::new();
    for task in tasks {
        tokens.extend(task.await.unwrap());
    }
    tokens.sort_unstable();
    tokens.dedup();
    assert_eq!(tokens.len(), 100, "no token is given twice");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn contenders_survive_a_killed_leader() {
    contend_while(Etcds::kill).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn contenders_survive_a_frozen_leader() {
    contend_while(Etcds::freeze).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_held_lock_is_renewed_while_the_leader_is_frozen() {
    let etcds = Etcds::start(3);
    let locker = connect(&etcds).await;
    let guard = locker.with_options(ttl(9_000)).acquire("r").await.unwrap();
    let leader = leader(&etcds).await;
    etcds.freeze(leader);
    wait_for_renewal(std::slice::from_ref(&guard)).await;
    etcds.thaw(leader);
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn partitioned_holder_detects_loss_before_the_next_acquire() {
    assert_meets_deadline(partition_a_holder).await;
}

async fn partition_a_holder() -> Result<(), String> {
    let etcds = Etcds::start(3);
    let proxies = [0, 1, 2].map(|index| Proxy::start(etcds.port(index)));
    let urls = proxies.each_ref().map(|proxy| format!("http://{}", proxy.addr()));
    let (far, near) = (open(urls).await.unwrap(), connect(&etcds).await);
    let guard = far.with_options(ttl(3_000)).acquire("r").await.unwrap();
    sleep(MS(1_500)).await;
    proxies.iter().for_each(Proxy::hold);
    let cut = Instant::now();
    let is_notified = std::cell::Cell::new(false);
    let loss = async {
        guard.lost().await;
        is_notified.set(true);
        assert!(guard.is_lost());
        cut.elapsed()
    };
    let takeover = async {
        let next = near.acquire("r").await.unwrap();
        assert!(guard.remaining().is_zero(), "two holders");
        assert!(is_notified.get(), "the loss must be reported before the next grant");
        next
    };
    // After a stall, both are ready. This polls the notification first.
    let (notified, next) = futures::future::join(loss, takeover).await;
    let error = far.try_acquire("other").await.unwrap_err();
    assert!(error.is_no_quorum() && error.to_string().contains("no reply within"), "{error}");
    assert_eq!(error.nodes().unwrap().failed(), 3, "{error}");
    proxies.iter().for_each(Proxy::pass);
    assert!(guard.release().await.unwrap_err().is_lost());
    next.release().await.unwrap();
    if notified < MS(3_000) { Ok(()) } else { Err(format!("notified after {notified:?}")) }
}

/// Runs a client on its own thread, so that blocking the thread pauses the entire client.
fn client_that_sleeps<T: Send + 'static>(
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> thread::JoinHandle<T> {
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(work())
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_lease_that_expired_while_its_client_slept_is_lost() {
    let etcds = Etcds::start(1);
    let (urls, near) = (etcds.urls(), connect(&etcds).await);
    let (acquired, is_acquired) = tokio::sync::oneshot::channel();
    let sleeper = client_that_sleeps(async move || {
        let guard = open(urls).await.unwrap().with_options(ttl(1_000)).acquire("r").await.unwrap();
        acquired.send(()).unwrap();
        thread::sleep(MS(5_000));
        assert!(guard.is_lost());
        guard.lost().await;
        guard.release().await.unwrap_err().is_lost()
    });
    is_acquired.await.unwrap();
    let next = near.acquire("r").await.unwrap();
    assert!(sleeper.join().unwrap());
    assert!(!next.is_lost());
    next.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_waiter_that_slept_beyond_its_lease_has_to_wait_again() {
    let etcds = Etcds::start(1);
    let (urls, near, mut client) = (etcds.urls(), connect(&etcds).await, observer(&etcds).await);
    let first = near.acquire_fenced("r").await.unwrap();
    let sleeper = client_that_sleeps(async move || {
        let mut client = Client::connect(&urls, None).await.unwrap();
        let locker = open(urls).await.unwrap();
        let waiting =
            tokio::spawn(async move { locker.with_options(ttl(1_000)).acquire_fenced("r").await });
        wait_for_keys(&mut client, 2).await;
        sleep(MS(500)).await;
        thread::sleep(MS(5_000));
        let guard = waiting.await.unwrap().unwrap();
        (guard.token(), Instant::now(), guard.release().await)
    });
    wait_for_keys(&mut client, 2).await;
    wait_for_keys(&mut client, 1).await;
    first.release().await.unwrap();
    // Another client acquires the lock while the waiter is paused.
    let second = near.try_acquire_fenced("r").await.unwrap();
    sleep(MS(6_000)).await;
    let (token, released) = (second.token(), Instant::now());
    second.release().await.unwrap();
    let (late, acquired, release) = sleeper.join().unwrap();
    assert!(late > token && acquired > released);
    release.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn validity_starts_before_the_request_is_sent() {
    let etcds = Etcds::start(1);
    let near = connect(&etcds).await;
    near.acquire("r").await.unwrap().release().await.unwrap();
    sleep(MS(1_500)).await;
    let guard = near.acquire("r").await.unwrap();
    assert!(guard.remaining() < MS(8_500), "its lease is older than the lock: {guard:?}");

    let proxy = Proxy::start(etcds.port(0));
    let far = open([format!("http://{}", proxy.addr())]).await.unwrap();
    proxy.delay(MS(200));
    let guard = far.with_options(ttl(3_000)).acquire("s").await.unwrap();
    let granted = guard.remaining();
    assert!(granted < MS(2_200), "two round trips later: {granted:?}");
    wait_for_renewal(std::slice::from_ref(&guard)).await;
    assert!(guard.remaining() < MS(2_200), "renewed two round trips ago: {guard:?}");
}
