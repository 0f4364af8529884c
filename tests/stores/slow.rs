//! Stores that work, but reply later than the default timeout.

use futures::future::join_all;
use quorumlock::{LockOptions, sim::SimCluster};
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
async fn slow_candidate_leaves_the_lock_free() {
    for fault in [Fault::SlowReply(MS(3_500)), Fault::LoseReply] {
        let (model, cluster) = (Model::default(), SimCluster::new(1));
        let slow = model.with_writes(fault).builder_in(&cluster.client());
        let _candidate = slow.connect().await.unwrap().campaign("x").unwrap();
        let healthy = model.builder_in(&cluster.client()).connect().await.unwrap();
        for _ in 0..10 {
            sleep(MS(17_300)).await;
            healthy.try_acquire("x").await.unwrap().release().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn many_slow_candidates_delay_a_standby_no_more_than_one() {
    for fault in [Fault::SlowReply(MS(3_500)), Fault::LoseReply] {
        for seed in 0..4 {
            let (model, cluster) = (Model::default(), SimCluster::with_seed(1, seed));
            let mut candidates = Vec::new();
            for _ in 0..8 {
                let slow = model.with_writes(fault).builder_in(&cluster.client());
                candidates.push(slow.connect().await.unwrap().campaign("x").unwrap());
                sleep(MS(370 * seed)).await;
            }
            sleep(SECS(5)).await;
            let standby = model.slower_by(MS(20)).builder_in(&cluster.client());
            let election = standby.connect().await.unwrap().campaign("x").unwrap();
            let led = timeout(2 * TTL, election.changed(None)).await;
            assert!(led.is_ok(), "{fault:?}, seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn candidate_that_gave_way_returns_even_if_scratch_writes_are_denied() {
    let model = Model::default();
    let [locker] = model.clients().await;
    sleep(SECOND).await;
    model.state().failing = Some(("", Fault::LoseReply));
    let election = locker.campaign("x").unwrap();
    sleep(MINUTE + SECS(10)).await;
    model.state().failing = Some(("/probe/", Fault::Reject));
    timeout(TTL, election.changed(None)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn slow_client_frees_its_unconfirmed_lock_and_reports_no_contention() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let slow = model.with_writes(Fault::SlowReply(MS(3_500))).builder_in(&cluster.client());
    let slow = slow.ttl(MINUTE).wait_timeout(SECS(7)).connect().await.unwrap();
    // Its place in the queue needs a write, which is fast here.
    model.state().failing = Some(("/wait/", Fault::SlowReply(MS(1))));
    let error = slow.acquire("x").await.unwrap_err();
    assert!(error.is_no_quorum() && model.holder("x").is_some(), "{error}");
    assert!(error.to_string().contains("no reply"), "{error}");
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
async fn hung_renewals_spare_other_locks_and_acquisitions() {
    let model = Model::default();
    let [locker] = model.clients().await;
    let long = locker.with_options(LockOptions::new().ttl(MINUTE));
    let guards =
        join_all((0..8).map(async |index| long.acquire(&format!("long{index}")).await.unwrap()))
            .await;
    let short = locker.acquire("short").await.unwrap();
    for _ in &guards {
        model.on_next_write("/lock/long", Fault::SlowRequest(HOUR));
    }
    sleep(SECS(24)).await;
    locker.try_acquire("x").await.unwrap().release().await.unwrap();
    sleep(MINUTE).await;
    assert!(!short.is_lost() && guards.iter().all(|guard| guard.remaining() > SECOND));
}

#[tokio::test(start_paused = true)]
async fn only_some_hung_renewals_keep_their_connections() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let locker = model.builder_in(&cluster.client()).ttl(MINUTE).connect().await.unwrap();
    let guards =
        join_all((0..24).map(async |index| locker.acquire(&format!("x{index}")).await.unwrap()))
            .await;
    for _ in &guards {
        model.on_next_write("/lock/", Fault::SlowRequest(HOUR));
    }
    sleep(SECS(32)).await;
    assert_eq!(guards.iter().filter(|guard| guard.remaining() < SECS(30)).count(), 8);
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
