//! The Guide's leader, with steps that hang, block their thread, or are running at the stop.

use std::{cell::RefCell, future::pending, thread, time::Duration};

use quorumlock::{
    FencedGuard, FencingToken, LeadError, Locker, sim::SimCluster, store::MemoryStore,
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::{DEFAULT_TTL, connect, process},
    support::{
        futures::eventually_async,
        manual::assert_documented,
        timing::{LIMIT, MINUTE, MS, SECOND},
    },
};

const SHORT_TTL: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
enum Step {
    Works,
    Hangs,
    Fails,
    /// Blocks its thread until the lock has expired.
    Blocks,
}

tokio::task_local! {
    static REPLICA: (&'static str, Step);
}

thread_local! {
    /// The replica of each step that has ended.
    static ENDED: RefCell<Vec<&'static str>> = RefCell::default();
}

async fn relay_next_batch(_token: FencingToken) -> anyhow::Result<()> {
    let (name, step) = REPLICA.get();
    match step {
        Step::Blocks if ENDED.with_borrow(Vec::is_empty) => thread::sleep(SHORT_TTL),
        Step::Blocks => sleep(MS(1)).await,
        Step::Works => sleep(3 * SECOND).await,
        Step::Hangs => pending().await,
        Step::Fails => {}
    }
    ENDED.with_borrow_mut(|ended| ended.push(name));
    anyhow::ensure!(!matches!(step, Step::Fails), "the step has failed");
    Ok(())
}

mod guide {
    #![allow(clippy::print_stderr, reason = "the Guide needs no logger")]

    use super::*;

    include!("guide.rs");

    pub(super) async fn relay(locker: &Locker, stop: &CancellationToken) -> Result<(), LeadError> {
        run_relay(locker, stop).await
    }
}

/// The Guide's leader without its timeout and its outer loop.
async fn naive_relay(locker: &Locker) -> Result<(), LeadError> {
    let term = async |guard: &FencedGuard| {
        while !guard.is_lost() {
            relay_next_batch(guard.token()).await.unwrap();
        }
    };
    locker.lead_with("outbox-relay", term).await
}

fn start(
    name: &'static str,
    batch: Step,
    locker: Locker,
    stop: &CancellationToken,
) -> JoinHandle<Result<(), LeadError>> {
    let stop = stop.clone();
    tokio::spawn(REPLICA.scope((name, batch), async move { guide::relay(&locker, &stop).await }))
}

fn has_worked(name: &str) -> bool {
    ENDED.with_borrow(|ended| ended.contains(&name))
}

#[test]
fn guide_contains_the_tested_leader() {
    assert_documented(include_str!("../../../../docs/guide.md"), include_str!("guide.rs"));
}

#[tokio::test(start_paused = true)]
async fn hung_leader_is_replaced_only_with_the_timeout() {
    for has_timeout in [false, true] {
        let cluster = SimCluster::new(1);
        let stop = CancellationToken::new();
        let hung = connect(&cluster).await;
        let leader = if has_timeout {
            start("hung", Step::Hangs, hung, &stop)
        } else {
            let relay = async move { naive_relay(&hung).await };
            tokio::spawn(REPLICA.scope(("hung", Step::Hangs), relay))
        };
        sleep(SECOND).await;
        let follower = start("follower", Step::Works, connect(&cluster).await, &stop);

        sleep(MINUTE).await;
        assert_eq!(has_worked("follower"), has_timeout);
        leader.abort();
        follower.abort();
    }
}

#[tokio::test]
async fn leader_that_returns_after_a_loss_leads_again() {
    let locker =
        Locker::builder().store(MemoryStore::new()).ttl(SHORT_TTL).connect().await.unwrap();
    let stop = CancellationToken::new();
    let leader = start("leader", Step::Blocks, locker, &stop);
    eventually_async("a second term", LIMIT, || ENDED.with_borrow(Vec::len) > 1).await;
    stop.cancel();
    leader.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn step_ends_at_a_stop_but_not_at_an_early_shutdown() {
    for shuts_down in [true, false] {
        let locker = connect(&SimCluster::new(1)).await;
        let stop = CancellationToken::new();
        let leader = start("leader", Step::Works, locker.clone(), &stop);
        sleep(SECOND).await;

        stop.cancel();
        if shuts_down {
            locker.shutdown().await;
        }
        assert_eq!(leader.await.unwrap().is_err(), shuts_down);
        assert_eq!(has_worked("leader"), !shuts_down);
    }
}

#[tokio::test(start_paused = true)]
async fn crashed_leader_is_replaced_when_its_ttl_ends() {
    let cluster = SimCluster::new(3);
    let stop = CancellationToken::new();
    let (process, locker) = process(&cluster).await;
    let _leader = start("crashed", Step::Hangs, locker, &stop);
    sleep(SECOND).await;
    let _follower = start("follower", Step::Works, connect(&cluster).await, &stop);

    process.kill();
    sleep(DEFAULT_TTL - 2 * SECOND).await;
    assert!(!has_worked("follower"));
    sleep(7 * SECOND).await;
    assert!(has_worked("follower"));
}

#[tokio::test(start_paused = true)]
async fn failing_leader_pauses_between_its_terms() {
    let stop = CancellationToken::new();
    let _leader = start("leader", Step::Fails, connect(&SimCluster::new(1)).await, &stop);
    sleep(5 * SECOND).await;
    assert_eq!(ENDED.with_borrow(Vec::len), 5);
}
