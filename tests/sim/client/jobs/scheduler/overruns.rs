//! The warning for a run that outlasts its next occurrence.

use std::time::Duration;

use quorumlock::Schedule;

use super::Job;
use crate::{logs::Logs, support::timing::SECS};

/// Counts the warnings in ten periods of 20 s.
async fn warnings(behaviour: fn(usize) -> (Duration, Result<(), &'static str>)) -> usize {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let job = Job { behaviour, ..Job::new(Schedule::every(SECS(20))).await };
    let _replica = job.replica(0).await;
    job.until(200).await;
    logs.take().iter().filter(|line| line.contains("has outlasted")).count()
}

#[tokio::test(start_paused = true)]
async fn run_within_its_period_is_silent() {
    assert_eq!(warnings(|_| (SECS(19), Ok(()))).await, 0);
}

#[tokio::test(start_paused = true)]
async fn job_that_always_overruns_warns_once() {
    assert_eq!(warnings(|_| (SECS(32), Ok(()))).await, 1);
}

#[tokio::test(start_paused = true)]
async fn hung_run_warns_each_time_its_duration_doubles() {
    assert!((3..=4).contains(&warnings(|_| (SECS(3_600), Ok(()))).await));
}
