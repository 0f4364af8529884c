//! `lead_until`: leaders and followers that are told to stop.

use std::{
    cell::Cell,
    future::{pending, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use quorumlock::{FencedGuard, Locker};
use tokio::{
    task::coop::consume_budget,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::{ROUND_TRIP, holders, one_client, pass, timed, two_clients},
    logs::Logs,
    support::{
        futures::give_up_after,
        timing::{MINUTE, MS, SECS},
    },
};

const DRAIN: Duration = Duration::from_secs(25);

async fn never_elected(_: &FencedGuard) {
    panic!("the closure must not run");
}

async fn revoke(locker: &Locker) {
    locker.revoke("r", &locker.holder("r").await.unwrap().unwrap()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn follower_returns_at_once_and_leaves_the_queue() {
    let (cluster, leader, follower) = two_clients(3).await;
    let guard = leader.acquire("r").await.unwrap();
    let (led, took) = timed(follower.lead_until("r", DRAIN, sleep(MINUTE), never_elected)).await;
    assert_eq!((led, took), (Ok(None), MINUTE));

    guard.release().await.unwrap();
    pass(2 * ROUND_TRIP).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn leader_finishes_its_step_and_returns_its_value() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (cluster, locker) = one_client(3).await;
    let term = async |term: &FencedGuard| {
        sleep(SECS(20)).await;
        term.is_lost()
    };
    assert_eq!(locker.lead_until("r", DRAIN, sleep(SECS(1)), term).await, Ok(Some(false)));
    assert_eq!(holders(&cluster), [0; 0]);
    assert_eq!(logs.messages(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn leader_that_outlasts_the_drain_timeout_is_cancelled_with_a_warning() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (cluster, locker) = one_client(3).await;
    let term = async |_: &FencedGuard| pending::<()>().await;
    let (led, took) = timed(locker.lead_until("r", DRAIN, sleep(MINUTE), term)).await;

    assert_eq!((led, took), (Ok(None), MINUTE + DRAIN + ROUND_TRIP));
    assert_eq!(holders(&cluster), [0; 0]);
    let [warning] = &logs.messages()[..] else { panic!("{:?}", logs.messages()) };
    assert!(warning.contains("drain timeout") && warning.contains(r#"name="r""#), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn leader_that_is_always_busy_is_cancelled_too() {
    let (_cluster, locker) = one_client(1).await;
    let has_started = CancellationToken::new();
    let term = async |_: &FencedGuard| {
        has_started.cancel();
        loop {
            consume_budget().await;
        }
    };
    let mut leading = pin!(locker.lead_until("r", MS(10), has_started.cancelled(), term));
    has_started.run_until_cancelled(&mut leading).await;

    // Busy work keeps the paused clock from advancing by itself.
    for _ in 0..100 {
        if let Some(led) = give_up_after(1, leading.as_mut()).await {
            return assert_eq!(led, Ok(None::<()>));
        }
        tokio::time::advance(MS(1)).await;
    }
    panic!("the leader was not cancelled");
}

#[tokio::test(start_paused = true)]
async fn leader_is_elected_again_only_before_the_stop() {
    for (stop_after, expected_terms) in [(MINUTE, 2), (MS(500), 1)] {
        let (_cluster, locker, operator) = two_clients(3).await;
        let terms = Cell::new(0);
        let term = async |_: &FencedGuard| {
            terms.set(terms.get() + 1);
            pending::<()>().await;
        };
        let mut leading = pin!(locker.lead_until("r", DRAIN, sleep(stop_after), term));
        timeout(SECS(1), &mut leading).await.unwrap_err();
        let holder = operator.holder("r").await.unwrap().unwrap();
        operator.force_release("r", &holder).await.unwrap();

        assert_eq!(leading.await, Ok(None));
        assert_eq!(terms.get(), expected_terms);
    }
}

#[tokio::test(start_paused = true)]
async fn revoked_leader_stops_yielding_at_once() {
    let (_cluster, locker, operator) = two_clients(3).await;
    let stop_after = SECS(6);
    let term = async |_: &FencedGuard| {
        revoke(&operator).await;
        pending::<()>().await;
    };
    let (led, took) = timed(locker.lead_until("r", DRAIN, sleep(stop_after), term)).await;
    assert_eq!((led, took), (Ok(None), stop_after));
}

/// The stop resolves between any two of its polls, as it can on another thread.
#[tokio::test(start_paused = true)]
async fn grant_that_races_with_the_stop_is_released_unused() {
    let mut unused_grants = 0;
    for polls_before_stop in 0..20 {
        let (cluster, locker) = one_client(3).await;
        let polls = Cell::new(0);
        let stop = poll_fn(|_| {
            polls.set(polls.get() + 1);
            if polls.get() > polls_before_stop { Poll::Ready(()) } else { Poll::Pending }
        });
        let logs = Logs::default();
        let _capture = logs.capture(tracing::Level::INFO);

        let led = locker.lead_until("r", DRAIN, stop, async |_| ()).await.unwrap();
        pass(2 * ROUND_TRIP).await;
        assert_eq!(holders(&cluster), [0; 0]);
        if led.is_none() && logs.messages().concat().contains("became leader") {
            unused_grants += 1;
        }
    }
    assert_eq!(unused_grants, 1);
}
