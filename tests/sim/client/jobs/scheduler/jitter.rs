//! Jobs with a jitter.

use std::assert_matches;

use super::*;
use crate::support::timing::HOUR;

/// The first two occurrences and their starts: SHA-1 of the name and the time, modulo half the period.
const STARTS: [(u64, u64); 2] = [(1_000, 1236), (2_000, 2271)];

async fn jittered() -> Job {
    Job::new(Schedule::every(SECS(1_000)).jitter(HOUR).catch_up(SECS(5))).await
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn replicas_agree_on_the_delay_and_catch_up_counts_from_its_end() {
    let job = jittered().await;
    tokio::join!(job.replica(0), job.replica(30_000));
    assert_eq!(job.starts_by(2_501).await, STARTS);
}

#[tokio::test(start_paused = true)]
async fn new_job_is_listed_during_the_delay() {
    let job = jittered().await;
    job.until(1_001).await;
    job.replica(0).await;
    job.until(1_006).await;
    assert!(job.operator().await.job("job").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn requested_run_and_its_retry_by_another_replica_are_not_delayed() {
    let mut job = jittered().await;
    job.schedule = job.schedule.attempts(1);
    job.behaviour = |run| (SECS(1), if run == 0 { Err("failed") } else { Ok(()) });
    tokio::join!(job.replica(0), job.replica(0));
    job.until(1_001).await;
    job.operator().await.trigger_job("job").await.unwrap();

    let starts = job.starts_by(1_501).await;
    assert_matches!(starts[..], [(1_000, ..1_006), (1_000, ..1_015)], "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn pause_within_the_delay_keeps_the_run() {
    let job = jittered().await;
    let replica = job.replica(0).await;
    job.until(1_010).await;
    replica.locker.pause_job("job").await.unwrap();
    replica.locker.resume_job("job").await.unwrap();
    assert_eq!(job.starts_by(1_501).await, STARTS[..1]);
}

#[tokio::test(start_paused = true)]
async fn retry_of_a_requested_run_is_not_delayed() {
    let behaviour = |run| (SECS(1), if run == 0 { Err("failed") } else { Ok(()) });
    let job = Job { behaviour, ..jittered().await };
    job.until(990).await;
    job.replica(0).await;
    job.until(1_001).await;
    job.operator().await.trigger_job("job").await.unwrap();

    let starts = job.starts_by(1_030).await;
    assert_matches!(starts[..], [(1_000, _), (1_000, _)], "{starts:?}");
}
