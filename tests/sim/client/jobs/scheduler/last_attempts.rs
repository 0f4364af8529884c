//! The pause before a replica's last attempt.

use std::{assert_matches, collections::BTreeSet, ops::RangeInclusive};

use futures::future::join_all;
use quorumlock::LockOptions;

use super::*;

const PERIOD: u64 = 600;
/// A replica has failed twice by then, and has released the lock after its backoff.
const IN_PAUSE: u64 = 625;
/// The second attempt ends at 607 s. A tenth to a fifth of the remaining 593 s follows.
const LAST_START: RangeInclusive<u64> = 666..=726;

/// Returns a job that always fails, shortly before its first occurrence.
async fn failing() -> Job {
    let job = Job::new(Schedule::every(SECS(PERIOD))).await;
    job.until(PERIOD - 5).await;
    Job { behaviour: |_| (SECS(1), Err("failed")), ..job }
}

impl Job {
    async fn next_run(&self) -> Option<u64> {
        let time = self.status().await.next_run?;
        Some(time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() - START)
    }

    async fn seconds_of_starts_by(&self, second: u64) -> Vec<u64> {
        self.starts_by(second).await.into_iter().map(|(_at, started)| started).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn last_attempt_waits_without_the_lock_and_shows_in_the_status() {
    let job = failing().await;
    job.replica(0).await;
    job.until(610).await;
    let during_backoff = job.next_run().await.unwrap();
    job.until(IN_PAUSE).await;
    assert_eq!(job.operator().await.holder("job").await, Ok(None));
    assert_eq!(job.next_run().await, Some(during_backoff));

    let starts = job.seconds_of_starts_by(750).await;
    let [600, 606, last] = starts[..] else { panic!("{starts:?}") };
    assert!(LAST_START.contains(&last) && last.abs_diff(during_backoff) <= 1, "{last}");
    assert_eq!(job.next_run().await, Some(2 * PERIOD));
}

#[tokio::test(start_paused = true)]
async fn only_the_last_of_three_or_more_attempts_waits() {
    for (attempts, quick) in [(2, &[600, 606][..]), (4, &[600, 606, 617])] {
        let mut job = failing().await;
        job.schedule = job.schedule.attempts(attempts);
        job.replica(0).await;
        assert_eq!(job.seconds_of_starts_by(660).await, quick);
        assert_eq!(job.starts_by(750).await.len(), attempts as usize);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_is_limited_by_catch_up_but_never_shorter_than_the_backoff() {
    for (catch_up, expected) in [(40, 627..=647), (5, 617..=617)] {
        let mut job = failing().await;
        job.schedule = job.schedule.catch_up(SECS(catch_up));
        job.replica(0).await;
        let starts = job.seconds_of_starts_by(660).await;
        assert!(starts.len() == 3 && expected.contains(&starts[2]), "{starts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn status_shows_the_attempt_of_each_replica_in_turn() {
    let job = failing().await;
    tokio::join!(job.replica(0), job.replica(0));
    job.until(650).await;
    let first = job.next_run().await.unwrap();
    job.until(first + 2).await;
    let second = job.next_run().await.unwrap();

    let starts = job.seconds_of_starts_by(790).await;
    assert_eq!(starts.len(), 6, "{starts:?}");
    // A replica that finds the lock held awaits a poll before it queues.
    assert!(
        starts[4].abs_diff(first) <= 1 && starts[5].abs_diff(second) <= 2,
        "{starts:?}, {first}, {second}"
    );
}

#[tokio::test(start_paused = true)]
async fn attempts_that_reach_max_hold_are_followed_by_the_pause_too() {
    let job = Job { behaviour: |_| (SECS(100), Ok(())), ..failing().await };
    let locker = job.operator().await.with_options(LockOptions::new().max_hold(SECS(2)));
    let scheduler = locker.schedule("job", job.schedule.clone(), async |_, at| job.run(at).await);
    let observer = async {
        assert_eq!(job.starts_by(650).await.len(), 2);
        let announced = job.next_run().await.unwrap();
        assert!(job.seconds_of_starts_by(750).await[2].abs_diff(announced) <= 1);
    };
    tokio::select! {
        Err(error) = scheduler => panic!("{error}"),
        () = observer => {}
    }
}

#[tokio::test(start_paused = true)]
async fn trigger_starts_the_last_attempt_at_once() {
    // The first request arrives during the backoff.
    for requested in [609, IN_PAUSE] {
        let job = failing().await;
        job.replica(0).await;
        job.until(requested).await;
        job.operator().await.trigger_job("job").await.unwrap();

        let starts = job.starts_by(requested + 5).await;
        assert_matches!(starts[..], [_, _, (PERIOD, _)], "{starts:?}");
        assert_eq!(job.next_run().await, Some(2 * PERIOD));
        assert_eq!(job.starts_by(750).await.len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn pausing_or_removing_the_job_ends_the_attempt() {
    for is_removed in [false, true] {
        let job = failing().await;
        let locker = job.replica(0).await.locker;
        job.until(IN_PAUSE).await;
        if is_removed {
            assert_eq!(timeout(SECS(1), locker.remove_job("job")).await, Ok(Ok(true)));
        } else {
            locker.pause_job("job").await.unwrap();
            locker.resume_job("job").await.unwrap();
        }

        job.until(IN_PAUSE + 10).await;
        assert_eq!(job.next_run().await, Some(2 * PERIOD));
        assert_eq!(job.starts_by(750).await.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_ends_the_pause_at_once_with_a_warning() {
    // The first stop arrives during the backoff, and the last one after the attempt.
    for (second, warns) in [(609, true), (IN_PAUSE, true), (750, false)] {
        let logs = Logs::default();
        let _subscriber = logs.capture_warnings();
        let job = failing().await;
        let locker = job.operator().await;
        let run = async |_: &_, at| job.run(at).await;
        locker.schedule_until("job", job.schedule.clone(), job.until(second), run).await.unwrap();
        assert_eq!(job.cluster.now().as_secs(), second);
        let is_warning = |line: &String| line.contains("stopped before the last attempt");
        assert_eq!(logs.messages().iter().any(is_warning), warns, "{second}");
    }
}

#[tokio::test(start_paused = true)]
async fn stop_does_not_warn_of_an_attempt_that_cannot_start() {
    for (cause, stopped) in [("pause", 655), ("total", 610), ("outage", 1_300)] {
        let logs = Logs::default();
        let _subscriber = logs.capture_warnings();
        let job = failing().await;
        let locker = job.operator().await;
        let schedule = job.schedule.clone().total_attempts(if cause == "total" { 2 } else { 9 });
        let stop = async {
            job.until(stopped.min(IN_PAUSE)).await;
            match cause {
                "pause" => drop(locker.pause_job("job").await.unwrap()),
                "outage" => (0..3).for_each(|node| job.cluster.crash(node)),
                _ => {}
            }
            job.until(stopped).await;
        };
        let run = async |_: &_, at| job.run(at).await;
        locker.schedule_until("job", schedule, stop, run).await.unwrap();
        assert!(!logs.messages().iter().any(|line| line.contains("stopped before")), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn clock_that_is_set_back_ends_the_pause() {
    const DAY_MS: i64 = 86_400_000;
    let job = failing().await;
    (0..3).for_each(|node| job.cluster.jump_clock(node, DAY_MS));
    job.replica(0).await;
    assert_eq!(job.starts_by(IN_PAUSE).await.len(), 2);

    (0..3).for_each(|node| job.cluster.jump_clock(node, -DAY_MS));
    assert_eq!(job.starts_by(2 * PERIOD - 1).await.len(), 2);
    assert_eq!(job.starts_by(2 * PERIOD + 2).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn no_attempt_is_announced_beyond_the_total() {
    let mut job = failing().await;
    job.schedule = job.schedule.total_attempts(2);
    job.replica(0).await;
    for second in [610, IN_PAUSE] {
        job.until(second).await;
        assert_eq!(job.next_run().await, Some(2 * PERIOD));
    }
}

#[tokio::test(start_paused = true)]
async fn pausing_replica_remembers_a_success_that_the_servers_lose() {
    let behaviour = |run| (SECS(1), if run < 2 { Err("failed") } else { Ok(()) });
    let job = Job { behaviour, ..failing().await };
    job.replica(0).await;
    job.until(IN_PAUSE).await;
    let newcomer = job.replica(0).await;
    job.until(IN_PAUSE + 10).await;
    newcomer.locker.shutdown().await;
    assert_eq!(job.next_run().await, Some(2 * PERIOD));

    (0..3).for_each(|node| job.cluster.flush_all(node));
    assert_eq!(job.starts_by(750).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn late_last_attempt_survives_a_data_loss() {
    let mut job = Job { behaviour: |_| (SECS(20), Err("failed")), ..failing().await };
    job.schedule = job.schedule.catch_up(SECS(60));
    job.replica(0).await;
    job.until(660).await;
    (0..3).for_each(|node| job.cluster.flush_all(node));
    assert_eq!(job.starts_by(750).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn last_attempt_precedes_the_run_of_another_schedule() {
    let job = failing().await;
    job.replica(0).await;
    job.until(IN_PAUSE).await;
    // Its next time is 660 s.
    job.with(Schedule::every(SECS(3181))).replica(0).await;
    assert_eq!(job.seconds_of_starts_by(659).await, [600, 606, 645]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn daily_jobs_outlast_an_outage_of_ten_minutes_and_spread_their_retries() {
    const TENANTS: usize = 20;
    // The simulation starts at 08:00 UTC.
    const MIDNIGHT: u64 = 16 * 3_600;

    let job = Job::new(Schedule::every(SECS(86_400))).await;
    job.until(MIDNIGHT - 5).await;
    let locker = job.operator().await;
    let successes = Mutex::new(Vec::new());
    let run = async |_: &_, _| {
        let late = job.cluster.now().as_secs().saturating_sub(MIDNIGHT);
        if late < 600 {
            return Err("the dependency is down");
        }
        successes.lock().unwrap().push(late);
        Ok(())
    };
    let names: Vec<_> = (0..TENANTS).map(|tenant| format!("tenant {tenant}")).collect();
    let schedulers = names.iter().map(|name| locker.schedule(name, job.schedule.clone(), run));
    timeout(SECS(1_215), join_all(schedulers)).await.unwrap_err();

    let successes = successes.into_inner().unwrap();
    assert_eq!(successes.len(), TENANTS);
    assert!(BTreeSet::from_iter(&successes).len() > TENANTS / 2, "{successes:?}");
}
