//! The safety rules of the generic backend, each with the fault that needs it.

use std::{assert_matches, time::Duration};

use futures::future::join;
use quorumlock::{LockOptions, Locker, NodeState, OnceError, Schedule, sim::SimCluster};
use tokio::time::{sleep, timeout};

use crate::{
    model::{Defect, Fault, Model, TTL},
    support::timing::{HOUR, MS, SECOND, SECS},
};

pub(crate) fn unrenewed(locker: &Locker) -> Locker {
    locker.with_options(LockOptions::new().without_renewal())
}

async fn force_release(locker: &Locker, name: &str) {
    locker.force_release(name, &locker.holder(name).await.unwrap().unwrap()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn validity_counts_from_before_the_request() {
    let model = Model::default();
    let [a] = model.clients().await;
    model.on_next_write("/lock/", Fault::SlowReply(SECS(2)));
    let mut guard = unrenewed(&a).acquire("x").await.unwrap();
    assert!(guard.remaining() < TTL - SECS(2));
    model.on_next_write("/lock/", Fault::SlowReply(SECS(2)));
    guard.extend(TTL).await.unwrap();
    assert!(guard.remaining() < TTL - SECS(2));
}

#[tokio::test(start_paused = true)]
async fn renewal_does_not_shorten_an_extension() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let mut guard = a.acquire("x").await.unwrap();
    guard.extend(SECS(40)).await.unwrap();
    sleep(SECS(5)).await;
    assert!(b.holder("x").await.unwrap().unwrap().remaining() >= guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn holder_survives_lost_and_late_renewals() {
    let model = Model::default();
    let [a] = model.clients().await;
    let guard = a.acquire("x").await.unwrap();
    for fault in [Fault::LoseReply, Fault::Late(MS(50)), Fault::LoseRequest, Fault::SlowReply(HOUR)]
    {
        model.on_next_write("/lock/", fault);
        sleep(2 * TTL).await;
        assert!(!guard.is_lost(), "{fault:?}");
    }
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn former_holder_neither_renews_nor_releases_the_next_lock() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let old = a.acquire("x").await.unwrap();
    force_release(&b, "x").await;
    let _new = b.acquire("x").await.unwrap();
    let holder = model.holder("x");
    timeout(TTL / 2, old.lost()).await.unwrap();
    assert!(old.release().await.unwrap_err().is_lost());
    assert_eq!(model.holder("x"), holder);
}

#[tokio::test(start_paused = true)]
async fn unanswered_acquisition_never_blocks_the_lock() {
    for fault in
        [Fault::LoseReply, Fault::Late(SECOND), Fault::Late(3 * TTL), Fault::SlowReply(HOUR)]
    {
        let model = Model::default();
        let [a] = model.clients().await;
        model.on_next_write("/lock/", fault);
        assert!(a.try_acquire("x").await.unwrap_err().is_no_quorum());
        for _ in 0..40 {
            sleep(SECOND).await;
            assert_eq!(model.holder("x"), None, "{fault:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn duplicated_acquisition_conflicts_after_the_release() {
    let model = Model::default();
    let [a] = model.clients().await;
    model.on_next_write("/lock/", Fault::Duplicate(SECOND));
    a.acquire("x").await.unwrap().release().await.unwrap();
    sleep(SECS(2)).await;
    assert_eq!(model.holder("x"), None);
}

#[tokio::test(start_paused = true)]
async fn retry_of_an_unanswered_write_waits_for_the_quarantine() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let (paused, other) = (cluster.client(), cluster.client());
    let a = model.builder_in(&paused).wait_timeout(HOUR).connect().await.unwrap();
    let b = model.builder_in(&other).connect().await.unwrap();
    model.on_next_write("/lock/", Fault::LoseReply);
    let lose_a_holder = async {
        sleep(MS(100)).await;
        paused.pause();
        model.replicate();
        let guard = b.acquire("x").await.unwrap();
        model.fail_over();
        paused.resume();
        guard
    };
    let (late, lost) = join(paused.run(a.acquire("x")), lose_a_holder).await;
    assert!(late.unwrap().is_ok() && lost.is_lost(), "two holders");
}

#[tokio::test(start_paused = true)]
async fn quarantine_is_reported_and_spares_held_locks() {
    let model = Model::default();
    let [a] = model.clients().await;
    let guard = a.acquire("x").await.unwrap();
    model.replicate();
    model.fail_over();
    let error = a.try_acquire("y").await.unwrap_err();
    assert!(error.to_string().contains("quarantined for another"), "{error}");
    assert!(matches!(a.nodes()[0].state, NodeState::Quarantined { .. }) && !a.is_ready());
    a.wait_until_ready().await.unwrap();
    a.try_acquire("y").await.unwrap().release().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiter_measures_the_ttl_itself_if_the_store_has_no_clock() {
    let model = Model::default();
    model.state().defect = Some(Defect::NeverExpires);
    let [a, b] = model.clients().await;
    let renewed = a.acquire("renewed").await.unwrap();
    assert!(b.acquire("renewed").await.unwrap_err().is_contended() && !renewed.is_lost());
    let abandoned = unrenewed(&a).acquire("abandoned").await.unwrap();
    let _next = b.acquire("abandoned").await.unwrap();
    assert!(abandoned.is_lost(), "two holders");
}

#[tokio::test(start_paused = true)]
async fn invalid_version_grants_nothing() {
    let model = Model::default();
    model.state().defect = Some(Defect::HugeVersions);
    let [a] = model.clients().await;
    assert!(a.try_acquire("x").await.unwrap_err().to_string().contains("invalid version"));
}

#[tokio::test(start_paused = true)]
async fn former_holder_writes_no_record() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let job = async |_: &mut _| {
        force_release(&b, "job").await;
        Ok::<(), ()>(())
    };
    assert_matches!(a.once("job", HOUR, job).await, Err(OnceError::NotRemembered { .. }));
    assert_eq!(b.completions().await, Ok(vec![]));
}

#[tokio::test(start_paused = true)]
async fn record_read_after_the_validity_is_discarded() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let a = a.with_options(
        LockOptions::new().ttl(SECOND).without_renewal().wait_timeout(Duration::ZERO),
    );
    model.delay_next_read("/done/", SECS(2));
    let job = async |_: &mut _| Ok::<(), ()>(());
    let other = async {
        sleep(MS(1_500)).await;
        b.once("job", HOUR, job).await.unwrap()
    };
    assert_matches!(join(a.once("job", HOUR, job), other).await.0, Err(OnceError::Acquire(_)));
}

#[tokio::test(start_paused = true)]
async fn stale_request_does_not_replace_a_later_one() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let schedule =
        a.schedule("job", Schedule::every(1_000 * HOUR), async |_, _| Ok::<(), &str>(()));
    assert!(timeout(SECS(5), schedule).await.is_err());
    model.delay_next_read("/trigger/", SECS(2));
    let later = async {
        sleep(SECOND).await;
        assert_eq!(
            (b.trigger_job("job").await, b.cancel_job_trigger("job").await),
            (Ok(true), Ok(true))
        );
    };
    let (stale, ()) = join(a.trigger_job("job"), later).await;
    let (entry, ..) = model.state().slots["quorumlock:/trigger/job"].clone();
    let revision: u64 = entry.data.split(' ').nth(3).unwrap().parse().unwrap();
    assert!(revision >= 2, "{stale:?} wrote {entry:?}");
}

#[tokio::test(start_paused = true)]
async fn panic_in_the_store_is_an_outage() {
    let model = Model::default();
    let [a] = model.clients().await;
    model.state().defect = Some(Defect::Panics);
    assert!(a.try_acquire("x").await.unwrap_err().to_string().contains("the store panicked"));
    sleep(SECOND).await;
    model.state().defect = None;
    a.wait_until_ready().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn any_store_is_renewed_in_paused_time() {
    let model = Model::default();
    let locker = Locker::builder().store(model).connect().await.unwrap();
    let (_renewed, expired) =
        (locker.acquire("a").await.unwrap(), unrenewed(&locker).acquire("b").await.unwrap());
    sleep(3 * TTL).await;
    assert!(expired.is_lost() && locker.try_acquire("a").await.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn new_names_need_no_read_if_the_store_inserts_first() {
    for (reads_first, expected) in [(false, [3, 2, 2, 5, 4]), (true, [3, 3, 3, 4, 4])] {
        let model = Model::default();
        model.state().reads_first = reads_first;
        let [a] = model.clients().await;
        sleep(SECOND).await;
        let mut calls = Vec::new();
        for name in ["x", "y", "z", "z", "z"] {
            let before = model.state().calls;
            a.try_acquire(name).await.unwrap().release().await.unwrap();
            calls.push(model.state().calls - before);
        }
        assert_eq!(calls, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_insertion_leaves_the_holder_alone() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let guard = a
        .with_options(LockOptions::new().ttl(SECS(60)).without_renewal())
        .acquire("x")
        .await
        .unwrap();
    let holder = model.holder("x");
    sleep(SECS(40)).await;
    let _new = b.acquire("new").await.unwrap();
    model.on_next_write("/lock/x", Fault::LoseReply);
    assert!(b.try_acquire("x").await.unwrap_err().is_no_quorum());
    assert!(b.try_acquire("x").await.unwrap_err().is_contended());
    assert_eq!(model.holder("x"), holder);
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sweep_makes_no_room_for_a_late_insertion() {
    // The entry is swept after two minutes. The insertion is sent before or after it expires.
    for released_at in [SECOND, SECS(59) + MS(500)] {
        let model = Model::default();
        let [a] = model.clients().await;
        sleep(released_at).await;
        a.acquire("x").await.unwrap().release().await.unwrap();
        sleep(SECS(119) - released_at).await;
        model.on_next_write("/lock/x", Fault::Late(SECS(2)));
        assert!(a.try_acquire("x").await.unwrap_err().is_no_quorum());
        sleep(SECS(3)).await;
        assert_eq!(model.holder("x"), None);
    }
}
