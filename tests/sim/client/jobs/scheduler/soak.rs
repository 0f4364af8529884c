//! Many occurrences on twelve replicas with skewed clocks.

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::support::seeds::{number, short_or_long};

/// One round of faults lasts this many seconds. A schedule runs in each round or in every other one.
const PERIOD: u64 = 20;

/// Stalls, rolling restarts and redeployments, with schedule changes, rollbacks, pauses and triggers.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn no_occurrence_is_skipped_or_repeated() {
    let count = number("OCCURRENCES").unwrap_or(short_or_long(40, 10_000));
    let mut rng = StdRng::seed_from_u64(number("SEED").unwrap_or(0));
    let job = Job::new(Schedule::every(SECS(PERIOD))).await;
    job.cluster.jump_clock(0, 2_500);
    job.cluster.jump_clock(1, -2_500);
    let operator = Locker::builder().sim(&job.cluster).connect().await.unwrap();
    let (mut replicas, mut period, mut is_paused) = (Vec::new(), PERIOD, false);
    for _ in 0..12 {
        replicas.push((period, job.replica(rng.random_range(-2_500..=2_500)).await));
    }
    let uses_short = |replicas: &[(u64, Replica)]| replicas.iter().any(|(own, _)| *own == PERIOD);
    // The short schedule stays known until the other one starts a run without it.
    let mut is_short_known = true;
    for index in 1..=count {
        let at = index * PERIOD;
        job.until(at - 1).await;
        sleep(Duration::from_millis(rng.random_range(0..2_500))).await;
        if let Ok(node @ 0..3) = usize::try_from(index % 30 / 2)
            && index % 2 == 0
        {
            job.cluster.crash(node);
            job.cluster.restart(node);
        }
        (0..3).filter(|_| rng.random_bool(0.4)).for_each(|node| job.cluster.freeze(node));
        sleep(Duration::from_millis(rng.random_range(0..1_500))).await;
        (0..3).for_each(|node| job.cluster.thaw(node));
        let is_due = !is_paused && replicas.iter().any(|(period, _)| at.is_multiple_of(*period));
        is_short_known = uses_short(&replicas) || is_short_known && !is_due;
        let is_missed = !is_due && !is_paused && is_short_known;
        let mut expected = Vec::from_iter(is_due.then_some(at));

        job.until(at + 8).await;
        if rng.random_bool(0.1) {
            assert_eq!(operator.trigger_job("job").await, Ok(true), "round {index}");
            expected.push(at + 8);
        }
        job.until(at + 12).await;
        if rng.random_bool(if is_paused { 0.4 } else { 0.05 }) {
            let changed = if is_paused {
                operator.resume_job("job").await
            } else {
                operator.pause_job("job").await
            };
            assert_eq!(changed, Ok(true), "round {index}");
            is_paused = !is_paused;
        }
        let is_full = rng.random_bool(0.1);
        if rng.random_bool(if is_full { 0.7 } else { 0.05 }) {
            period = 3 * PERIOD - period;
        }
        for _ in 0..if is_full { 12 } else { 1 } {
            replicas.remove(0).1.locker.shutdown().await;
            let job = job.with(Schedule::every(SECS(period)));
            replicas.push((period, job.replica(rng.random_range(-2_500..=2_500)).await));
        }
        if is_missed && !is_paused && uses_short(&replicas) {
            expected.push(at);
        }
        job.until(at + 18).await;
        let ran: Vec<u64> = job.starts.lock().unwrap().drain(..).map(|(at, _)| at).collect();
        // A triggered run has the time of a server's clock.
        let matches =
            |(ran, due): (&u64, &u64)| ran.abs_diff(*due) <= if *due == at { 0 } else { 3 };
        let is_expected = ran.len() == expected.len() && ran.iter().zip(&expected).all(matches);
        assert!(is_expected, "round {index}: ran {ran:?} instead of {expected:?}");
    }
}
