//! Pauses on one server that crashes and loses them.

use quorumlock::JobError;

use super::*;
use crate::warnings::Warnings;

const PAUSE: &str = "quorumlock:pause:job";

/// Returns a job whose replica has read its pause, and an operator.
async fn paused() -> (Job, Locker) {
    let job = Job {
        cluster: SimCluster::new(1),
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
    let warnings = Warnings::default();
    let _logging = tracing::subscriber::set_default(warnings.clone());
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
    assert!(matches!(operator.resume_job("job").await, Err(JobError::Unknown { .. })));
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
        assert!(error.is_no_quorum() && error.to_string().contains("quarantined"), "{error}");
    }
    assert_eq!(operator.pause_job("job").await, Ok(true));
    assert_eq!(job.starts_by(120).await, []);
    assert!(job.status().await.is_paused);
}
