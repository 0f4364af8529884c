//! Pauses and requests on one server that crashes and loses them.

use std::assert_matches;

use quorumlock::{JobError, LockOptions};
use tokio::time::timeout;

use super::*;
use crate::{fixture::new_cluster, logs::Logs};

const PAUSE: &str = "quorumlock:pause:job";
const TRIGGER: &str = "quorumlock:trigger:job";

/// Returns a job whose replica has read its pause, and an operator.
async fn paused() -> (Job, Locker) {
    let job = Job {
        cluster: new_cluster(1),
        schedule: Schedule::every(SECS(100)),
        behaviour: |_| (SECS(30), Ok(())),
        starts: Arc::default(),
    };
    job.until(3).await;
    job.replica(0).await;
    job.until(10).await;
    let operator = job.operator().await;
    // A count of the updates would exceed that of the first update after a loss.
    for _ in 0..2 {
        operator.pause_job("job").await.unwrap();
    }
    job.until(20).await;
    // The replica polls just after whole seconds.
    sleep(Duration::from_millis(500)).await;
    (job, operator)
}

impl Job {
    fn crash(&self) {
        self.cluster.crash(0);
        self.cluster.restart(0);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_pause_is_restored_and_logged() {
    let warnings = Logs::default();
    let _logging = warnings.capture_warnings();
    let (job, _) = paused().await;
    job.crash();
    assert_eq!(job.starts_by(150).await, []);
    assert!(job.status().await.is_paused);
    let messages = warnings.messages();
    assert_eq!(messages.iter().filter(|text| text.contains("restored the job's pause")).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn claim_heeds_a_pause_that_is_not_yet_restored() {
    let (job, _) = paused().await;
    job.until(99).await;
    while job.cluster.now() < SECS(101) {
        job.cluster.delete_key(0, PAUSE);
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(job.starts_by(110).await, []);
}

#[tokio::test(start_paused = true)]
async fn resume_wins_whenever_the_server_crashes_after_it() {
    for (delay_ms, has_snapshot) in [(50, false), (50, true), (3_100, false), (3_100, true)] {
        let (job, operator) = paused().await;
        let snapshot = job.cluster.keys(0).remove(PAUSE).filter(|_| has_snapshot);
        let crash = async {
            sleep(Duration::from_millis(delay_ms)).await;
            job.crash();
            if let Some(value) = snapshot {
                job.cluster.set_key(0, PAUSE, Some(&value), Some(SECS(1_000)));
            }
        };
        assert_eq!(tokio::join!(operator.resume_job("job"), crash).0, Ok(true));
        assert_eq!(job.starts_by(110).await, [(100, 100)], "{delay_ms} ms, {has_snapshot}");
    }
}

#[tokio::test(start_paused = true)]
async fn resume_during_a_run_survives_a_crash() {
    let (job, operator) = paused().await;
    operator.trigger_job("job").await.unwrap();
    job.until(25).await;
    operator.resume_job("job").await.unwrap();
    job.crash();
    assert_eq!(job.starts_by(110).await[1..], [(100, 100)]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn resume_wins_before_and_after_the_restoration_and_does_not_catch_up() {
    for delay_ms in [300, 5_000, 20_000] {
        let (job, operator) = paused().await;
        job.until(110).await;
        job.crash();
        sleep(Duration::from_millis(delay_ms)).await;
        operator.resume_job("job").await.unwrap();
        job.until(140).await;
        job.replica(0).await;
        assert_eq!(job.starts_by(210).await, [(200, 200)], "{delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn resume_wins_if_the_loss_is_not_detected() {
    let (job, operator) = paused().await;
    for key in [PAUSE, "quorumlock:job:job"] {
        job.cluster.delete_key(0, key);
    }
    assert_matches!(operator.resume_job("job").await, Err(JobError::Unknown { .. }));
    assert_eq!(job.starts_by(110).await, [(100, 100)]);
}

#[tokio::test(start_paused = true)]
async fn quarantine_is_named_by_the_status_and_does_not_prevent_a_pause() {
    let (job, operator) = paused().await;
    operator.resume_job("job").await.unwrap();
    job.until(95).await;
    job.crash();
    job.until(96).await;
    for error in [operator.jobs().await.unwrap_err(), operator.job("job").await.unwrap_err()] {
        assert!(error.is_no_quorum() && error.to_string().contains("wait_until_ready"), "{error}");
    }
    assert_eq!(operator.pause_job("job").await, Ok(true));
    assert_eq!(job.starts_by(120).await, []);
    assert!(job.status().await.is_paused);
}

#[tokio::test(start_paused = true)]
async fn pause_during_a_resumption_stays_whatever_its_clock() {
    for jump_ms in [-30_000, -2_000, 3_000] {
        let (job, first) = paused().await;
        let pause = async {
            sleep(SECS(1)).await;
            job.cluster.jump_clock(0, jump_ms);
            job.operator().await.pause_job("job").await
        };
        assert_eq!(tokio::join!(first.resume_job("job"), pause), (Ok(true), Ok(true)));
        job.until(30).await;
        assert!(job.status().await.is_paused, "{jump_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn resume_waits_out_an_outage_or_says_to_repeat_the_call() {
    for is_patient in [true, false] {
        let (job, operator) = paused().await;
        let impatient = operator.with_options(LockOptions::new().wait_timeout(SECS(1)));
        let outage = async {
            sleep(Duration::from_millis(100)).await;
            job.cluster.crash(0);
            sleep(SECS(8)).await;
            job.cluster.restart(0);
        };
        let caller = if is_patient { &operator } else { &impatient };
        let (result, ()) = tokio::join!(caller.resume_job("job"), outage);
        if is_patient {
            assert_eq!(result, Ok(true));
        } else {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("repeat the call"), "{error}");
            job.until(50).await;
            assert_eq!(operator.resume_job("job").await, Ok(true));
        }
        assert_eq!(job.starts_by(110).await, [(100, 100)]);
    }
}

#[tokio::test(start_paused = true)]
async fn replica_whose_task_is_blocked_reads_a_resumption() {
    let (job, operator) = paused().await;
    let locker = job.operator().await;
    let body = async |_: &_, at| job.run(at).await;
    let mut blocked = Box::pin(locker.schedule("other", job.schedule.clone(), body));
    timeout(SECS(3), &mut blocked).await.unwrap_err();
    operator.pause_job("other").await.unwrap();
    timeout(SECS(3), &mut blocked).await.unwrap_err();
    operator.resume_job("other").await.unwrap();
    job.crash();
    timeout(SECS(30), &mut blocked).await.unwrap_err();
    assert!(!operator.job("other").await.unwrap().unwrap().is_paused);

    drop(blocked);
    job.cluster.delete_key(0, "quorumlock:pause:other");
    sleep(SECS(5)).await;
    assert!(job.cluster.pttl(0, "quorumlock:pause:other") < 0, "the monitor ends with its job");
}

#[tokio::test(start_paused = true)]
async fn snapshot_does_not_reopen_a_cancelled_or_started_request() {
    // The second request starts after about 52 s, unless it is cancelled.
    for is_cancelled in [true, false] {
        let (job, operator) = paused().await;
        operator.trigger_job("job").await.unwrap();
        job.until(25).await;
        operator.trigger_job("job").await.unwrap();
        let snapshot = job.cluster.keys(0).remove(TRIGGER).unwrap();
        if is_cancelled {
            assert_eq!(operator.cancel_job_trigger("job").await, Ok(true));
        }
        let starts = job.starts_by(60).await;
        assert_eq!(starts.len(), if is_cancelled { 1 } else { 2 });
        job.crash();
        job.cluster.set_key(0, TRIGGER, Some(&snapshot), Some(SECS(1_000)));
        assert_eq!(job.starts_by(90).await, starts);
        assert!(!job.status().await.is_triggered);
    }
}

#[tokio::test(start_paused = true)]
async fn claim_ignores_a_reopened_request_that_is_not_yet_closed() {
    let (job, operator) = paused().await;
    operator.trigger_job("job").await.unwrap();
    let snapshot = job.cluster.keys(0).remove(TRIGGER).unwrap();
    let starts = job.starts_by(99).await;
    while job.cluster.now() < SECS(101) {
        job.cluster.set_key(0, TRIGGER, Some(&snapshot), Some(SECS(1_000)));
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(job.starts_by(110).await, starts);
}

#[tokio::test(start_paused = true)]
async fn request_after_a_loss_runs_despite_its_lower_revision() {
    let (job, operator) = paused().await;
    operator.trigger_job("job").await.unwrap();
    job.until(60).await;
    job.crash();
    job.until(62).await;
    operator.trigger_job("job").await.unwrap();
    assert_eq!(job.starts_by(90).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn request_that_finds_a_reopened_one_still_runs() {
    let (job, operator) = paused().await;
    operator.trigger_job("job").await.unwrap();
    let snapshot = job.cluster.keys(0).remove(TRIGGER).unwrap();
    job.until(60).await;
    job.crash();
    job.until(62).await;
    job.cluster.set_key(0, TRIGGER, Some(&snapshot), Some(SECS(1_000)));
    assert_eq!(operator.trigger_job("job").await, Ok(false));
    assert_eq!(job.starts_by(90).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn request_after_a_loss_does_not_repeat_a_completed_occurrence() {
    let job = Job { cluster: new_cluster(1), ..Job::new(Schedule::every(SECS(100))).await };
    job.until(3).await;
    let locker = job.replica(0).await.locker;
    job.until(105).await;
    job.crash();
    job.until(125).await;
    locker.trigger_job("job").await.unwrap();
    let times: Vec<_> = job.starts_by(150).await.iter().map(|(at, _)| *at).collect();
    assert_matches!(times[..], [100, 124..=125], "{times:?}");
}
