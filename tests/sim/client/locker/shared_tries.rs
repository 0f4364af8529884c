//! Concurrent calls of `try_run` and `once` for one name, in one client.

use std::time::Duration;

use futures::{
    FutureExt,
    future::{join, join_all},
};
use quorumlock::{LockOptions, Locker, Once, RunError, sim::SimCluster};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect, new_cluster, process, set_round_trip, succeed, timed},
    support::timing::{HOUR, MS},
};

const ROUND_TRIP: u64 = 20;
/// When a call takes over the turn from one that is not polled.
const FIRST_TAKEOVER: Duration = Duration::from_millis(100);

async fn distant_client(nodes: usize) -> (SimCluster, Locker) {
    let cluster = new_cluster(nodes);
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, ROUND_TRIP);
    (cluster, locker)
}

fn waiting(locker: &Locker, wait: Duration) -> Locker {
    locker.with_options(LockOptions::new().wait_timeout(wait))
}

/// Returns calls that are not polled again, and whose tries make later calls wait for the turn.
fn crowd(locker: &Locker) -> Vec<impl Future> {
    let mut calls: Vec<_> = (0..8).map(|_| Box::pin(locker.try_run("r", succeed))).collect();
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    calls
}

async fn try_after(delay: Duration, locker: &Locker) -> Result<Option<u32>, RunError> {
    sleep(delay).await;
    locker.try_run("r", succeed).await
}

#[tokio::test(start_paused = true)]
async fn many_calls_share_their_tries() {
    let (cluster, locker) = distant_client(3).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    sleep(MS(100)).await;

    let before = cluster.operations();
    let results = join_all((0..500).map(|_| locker.try_run("r", succeed))).await;
    assert_eq!(results, vec![Ok(None); 500]);
    let job = async |_: &mut _| Ok::<_, !>(());
    let results = join_all((0..500).map(|_| locker.once("r", HOUR, job))).await;
    assert_eq!(results, vec![Ok(Once::Running); 500]);
    assert!(cluster.operations() - before < 200, "{}", cluster.operations() - before);
}

#[tokio::test(start_paused = true)]
async fn call_after_a_release_is_not_skipped_by_an_earlier_refusal() {
    let (cluster, locker) = distant_client(1).await;
    let held = connect(&cluster).await.acquire("r").await.unwrap();
    let _crowd = crowd(&locker);

    // The refusal is on its way back during the release.
    let later = async {
        sleep(FIRST_TAKEOVER + MS(ROUND_TRIP / 2 + 1)).await;
        held.release().await.unwrap();
        locker.try_run("r", succeed).await
    };
    let earlier = locker.try_run("r", succeed);
    assert_eq!(join(earlier, later).await, (Ok(None), Ok(Some(7))));
}

#[tokio::test(start_paused = true)]
async fn youngest_call_replaces_a_cancelled_one_with_its_own_identity() {
    let (cluster, locker) = distant_client(3).await;
    let observer = connect(&cluster).await;
    let identity_of_holder = async |identity: &str, delay| {
        sleep(MS(delay)).await;
        let work = async |_: &_| {
            let holder = observer.holder("r").await.unwrap().unwrap();
            Ok::<_, RunError>(holder.identity().to_owned())
        };
        locker.with_identity(identity).try_run("r", work).await.unwrap()
    };

    let (cancelled, older, youngest) = tokio::join!(
        timeout(MS(5), join_all((0..8).map(|_| identity_of_holder("cancelled", 0)))),
        join_all((0..2).map(|_| identity_of_holder("older", 1))),
        identity_of_holder("youngest", 2),
    );
    assert!(cancelled.is_err());
    assert_eq!((older, youngest), (vec![None; 2], Some("youngest".to_owned())));
}

#[tokio::test(start_paused = true)]
async fn overlapping_skips_take_at_most_twice_as_long() {
    let (cluster, locker) = distant_client(3).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    let calls = (0..50).map(async |number| {
        sleep(MS(10 * number)).await;
        timed(locker.try_run("r", succeed)).await
    });
    let skips = join_all(calls).await;

    let alone = MS(ROUND_TRIP);
    assert_eq!(skips[0], (Ok(None), alone));
    assert!(skips.iter().all(|(result, took)| *result == Ok(None) && *took <= 2 * alone));
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_do_not_starve_a_patient_one() {
    let (cluster, locker) = distant_client(3).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    let impatient = join_all((0..1_000).map(async |number| {
        sleep(MS(2 * number)).await;
        timeout(MS(ROUND_TRIP - 5), locker.try_run("r", succeed)).await
    }));
    let (_, (result, took)) = join(impatient, timed(try_after(MS(101), &locker))).await;
    assert!(result == Ok(None) && took < MS(400), "{result:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_not_polled_block_no_other() {
    let (cluster, locker) = distant_client(3).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    let mut idle: Vec<_> = (0..100).map(|_| Box::pin(locker.try_run("r", succeed))).collect();
    assert!(idle.iter_mut().all(|call| call.now_or_never().is_none()));

    let (result, took) = timed(locker.try_run("r", succeed)).await;
    assert!(result == Ok(None) && took < MS(200), "{result:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn call_that_is_not_polled_after_a_takeover_blocks_no_other() {
    let (cluster, locker) = distant_client(3).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    let _crowd = crowd(&locker);
    let mut idle = Box::pin(locker.try_run("r", succeed));
    timeout(FIRST_TAKEOVER + MS(ROUND_TRIP / 2), &mut idle).await.unwrap_err();

    let (result, took) = timed(locker.try_run("r", succeed)).await;
    assert!(result == Ok(None) && took < MS(300), "{result:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn short_waits_get_a_verdict() {
    let (cluster, locker) = distant_client(3).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    for wait in [0, 1, 30] {
        let locker = waiting(&locker, MS(wait));
        let results = join_all((0..50).map(|delay| try_after(MS(delay), &locker))).await;
        assert_eq!(results, vec![Ok(None); 50], "{wait} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn each_call_fails_at_its_own_deadline_in_an_outage() {
    let (cluster, locker) = distant_client(3).await;
    (0..2).for_each(|node| cluster.crash(node));
    sleep(MS(100)).await;

    let waits = [20_000, 300, 2_000, 300, 50, 20_000].repeat(10).into_iter().map(MS);
    join_all(waits.map(async |wait| {
        let (result, took) = timed(waiting(&locker, wait).try_run("r", succeed)).await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("too few nodes") && !error.contains("overloaded"), "{error}");
        assert!((wait..wait + MS(50)).contains(&took), "{took:?} instead of {wait:?}");
    }))
    .await;
}

#[tokio::test(start_paused = true)]
async fn call_that_times_out_skips_no_other() {
    let (cluster, locker) = distant_client(1).await;
    cluster.freeze(0);
    let impatient = waiting(&locker, MS(10));
    let thaw = async {
        sleep(MS(1_500)).await;
        cluster.thaw(0);
    };
    let first = join_all((0..8).map(|_| impatient.try_run("r", succeed)));
    let (first, second, ()) = tokio::join!(first, try_after(MS(1), &locker), thaw);
    assert!(first.iter().all(Result::is_err));
    assert_eq!(second, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn final_error_reaches_all_calls_at_once() {
    let (cluster, locker) = distant_client(1).await;
    cluster.set_key(0, "quorumlock:fence:r", Some("not a number"), None);

    let (results, took) = timed(join_all((0..50).map(|_| locker.try_run("r", succeed)))).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    assert!(took <= MS(10 * ROUND_TRIP), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn nested_call_and_job_do_not_wait_for_a_plain_try() {
    let (cluster, locker) = distant_client(1).await;
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    let outer = locker.acquire("outer").await.unwrap();
    let _idle = crowd(&locker);

    let (result, took) = timed(outer.run(locker.try_run("r", succeed))).await;
    assert_eq!((result, took), (Ok(Ok(None)), MS(ROUND_TRIP)));
    let (result, took) = timed(locker.once("r", HOUR, async |_| Ok::<_, !>(()))).await;
    assert!(result == Ok(Once::Running) && took <= MS(3 * ROUND_TRIP), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_whose_ttl_is_too_short_delay_no_other() {
    let (cluster, locker) = distant_client(1).await;
    let hasty = locker.with_options(LockOptions::new().ttl(MS(ROUND_TRIP)));
    let _held = connect(&cluster).await.acquire("r").await.unwrap();
    let _crowd = crowd(&hasty);

    let (result, time) = timed(locker.try_run("r", succeed)).await;
    assert!(result == Ok(None) && time < FIRST_TAKEOVER, "{result:?} after {time:?}");
}

#[tokio::test(start_paused = true)]
async fn try_run_tries_again_after_split_votes() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    set_round_trip(&cluster, &client, 100);
    // The votes outlast the first attempt and the read that follows it.
    for (node, owner) in ["a", "b", "c"].into_iter().enumerate() {
        cluster.set_key(node, "quorumlock:lock:r", Some(owner), Some(MS(200)));
    }
    assert_eq!(locker.try_run("r", async |_| Ok::<_, RunError>(7)).await, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_lengthen_the_pause_after_a_tie() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    for (node, owner) in ["a", "b", "c"].into_iter().enumerate() {
        cluster.set_key(node, "quorumlock:lock:r", Some(owner), Some(MS(7_000)));
        cluster.freeze(node);
    }
    let thaw = async {
        sleep(MS(4_000)).await;
        (0..3).for_each(|node| cluster.thaw(node));
    };
    assert_eq!(tokio::join!(locker.try_run("r", succeed), thaw).0, Ok(None));
}
