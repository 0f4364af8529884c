//! Stores that work, but reply later than the default timeout.

use quorumlock::{
    sim::SimCluster,
    store::{Entry, Store},
};
use tokio::time::{sleep, timeout};

use crate::{
    model::{Fault, Model, TTL},
    support::timing::{HOUR, MINUTE, MS, SECOND, SECS},
};

#[tokio::test(start_paused = true)]
async fn candidate_with_slow_replies_gives_way() {
    for fault in [Fault::SlowReply(MS(3_500)), Fault::LoseReply] {
        for (seed, head_start) in (0..).zip([1, 5, 17, 60, 600]) {
            let (model, cluster) = (Model::default(), SimCluster::with_seed(1, seed));
            let slow = model.with_writes(fault).builder_in(&cluster.client());
            let _candidate = slow.connect().await.unwrap().campaign("x").unwrap();
            sleep(SECS(head_start)).await;
            let standby = model.builder_in(&cluster.client()).connect().await.unwrap();
            let election = standby.campaign("x").unwrap();
            let led = timeout(2 * TTL, election.changed(None)).await;
            assert!(led.is_ok(), "{fault:?} after {head_start} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn candidate_that_gave_way_loses_the_tie_behind_dead_waiters() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let slow = model.with_writes(Fault::SlowReply(MS(3_500))).builder_in(&cluster.client());
    let slow = slow.connect().await.unwrap();
    // Without the handicap, the nearer candidate would write first.
    let standby = model.slower_by(MS(100)).builder_in(&cluster.client()).connect().await.unwrap();
    let _candidate = slow.campaign("x").unwrap();
    sleep(SECOND).await;
    let dead = Entry::new(None, MINUTE, "a b c d");
    model.put("quorumlock:/wait/x", None, &dead).await.unwrap().unwrap();
    let election = standby.campaign("x").unwrap();
    timeout(2 * TTL, election.changed(None)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn slow_client_frees_its_unconfirmed_lock_and_reports_no_contention() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let slow = model.with_writes(Fault::SlowReply(MS(3_500))).builder_in(&cluster.client());
    let slow = slow.ttl(MINUTE).wait(SECS(7)).connect().await.unwrap();
    // Its place in the queue needs a write, which is fast here.
    model.state().failing = Some(("/wait/", Fault::SlowReply(MS(1))));
    let error = slow.acquire("x").await.unwrap_err();
    assert!(error.is_no_quorum() && model.holder("x").is_some(), "{error}");
    sleep(SECS(5)).await;
    assert_eq!(model.holder("x"), None);
}

#[tokio::test(start_paused = true)]
async fn repeated_release_still_blocks_a_late_write() {
    let model = Model::default();
    let [a] = model.clients().await;
    a.acquire("x").await.unwrap().release().await.unwrap();
    a.acquire("x").await.unwrap().release().await.unwrap();
    model.on_next_write("/lock/", Fault::Late(SECS(2)));
    model.on_next_write("/lock/", Fault::LoseRequest);
    a.try_acquire("x").await.unwrap_err();
    sleep(SECS(3)).await;
    assert_eq!(model.holder("x"), None);
}

#[tokio::test(start_paused = true)]
async fn holder_keeps_a_long_lock_on_slow_writes() {
    for ttl in [SECS(30), MINUTE] {
        let (model, cluster) = (Model::default(), SimCluster::new(1));
        let locker = model.builder_in(&cluster.client()).ttl(ttl).connect().await.unwrap();
        let guard = locker.acquire("x").await.unwrap();
        model.state().failing = Some(("", Fault::SlowRequest(MS(3_500))));
        assert!(timeout(5 * ttl, guard.lost()).await.is_err(), "{ttl:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn release_does_not_wait_for_a_hung_renewal() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let locker = model.builder_in(&cluster.client()).ttl(MINUTE).connect().await.unwrap();
    let guard = locker.acquire("x").await.unwrap();
    model.on_next_write("/lock/", Fault::SlowReply(HOUR));
    sleep(SECS(21)).await;
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn every_call_may_take_the_node_timeout() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let builder = model.builder_in(&cluster.client()).ttl(MINUTE).node_timeout(SECS(5));
    let locker = builder.connect().await.unwrap();
    model.state().outage = Some(Fault::SlowRequest(MS(3_500)));
    drop(locker.acquire("x").await.unwrap());
    assert_eq!(locker.holder("x").await, Ok(None));
    for _ in 0..30 {
        sleep(SECOND).await;
        assert!(locker.is_ready(), "{locker:?}");
    }
}
