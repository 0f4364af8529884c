//! Pauses, triggers, the limit on attempts and draining.

use std::assert_matches;

use quorumlock::{JobOutcome, sim::LinkFaults};

use super::*;
use crate::fixture::new_cluster;

impl Job {
    pub(super) async fn operator(&self) -> Locker {
        connect_despite_quarantine(Locker::builder().sim(&self.cluster)).await
    }

    async fn outcome(&self) -> JobOutcome {
        self.operator().await.job("job").await.unwrap().unwrap().last_run.unwrap().outcome
    }
}

#[tokio::test(start_paused = true)]
async fn pause_survives_a_rolling_restart_and_resuming_does_not_catch_up() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let Replica { locker, task, .. } = job.replica(0).await;
    job.until(10).await;
    locker.pause_job("job").await.unwrap();
    task.abort();
    for node in 0..3 {
        job.cluster.crash(node);
        job.cluster.restart(node);
        sleep(SECS(31)).await;
    }
    let paused = job.replica(0).await;
    job.until(210).await;
    paused.locker.shutdown().await;
    assert_eq!(locker.resume_job("job").await, Ok(true));
    job.replica(0).await;
    assert_eq!(job.starts_by(310).await, [(300, 300)]);
}

#[tokio::test(start_paused = true)]
async fn outdated_copy_does_not_hide_a_pause() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let replica = job.replica(0).await;
    job.until(10).await;
    let key = "quorumlock:pause:job";
    replica.locker.resume_job("job").await.unwrap();
    let outdated = job.cluster.keys(0).remove(key).unwrap();
    replica.locker.pause_job("job").await.unwrap();
    job.cluster.set_key(0, key, Some(&outdated), Some(SECS(1_000)));
    (1..3).for_each(|node| job.cluster.freeze(node));
    let thaw = async {
        sleep(SECS(1)).await;
        (1..3).for_each(|node| job.cluster.thaw(node));
    };
    let (status, ()) = tokio::join!(replica.locker.job("job"), thaw);
    assert!(status.unwrap().unwrap().is_paused);
}

#[tokio::test(start_paused = true)]
async fn trigger_runs_once_after_the_current_run_even_while_paused() {
    let job =
        Job { behaviour: |_| (SECS(20), Ok(())), ..Job::new(Schedule::every(SECS(100))).await };
    tokio::join!(job.replica(0), job.replica(0), job.replica(0));
    let operator = job.operator().await;
    job.until(105).await;
    assert_eq!(job.outcome().await, JobOutcome::Running);
    assert_eq!(operator.trigger_job("job").await, Ok(true));
    assert_eq!(operator.trigger_job("job").await, Ok(false));
    job.until(150).await;
    operator.pause_job("job").await.unwrap();
    operator.trigger_job("job").await.unwrap();
    let starts = job.starts_by(250).await;
    assert_matches!(starts[..], [(100, 100), (105, 120), (150, 150..=153)], "{starts:?}");
    assert_eq!(job.outcome().await, JobOutcome::Succeeded);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn trigger_ends_a_backoff() {
    let job = Job::new(Schedule::every(SECS(1_000)).attempts(10)).await;
    let job =
        Job { behaviour: |run| (SECS(0), if run < 5 { Err("failed") } else { Ok(()) }), ..job };
    let replica = job.replica(0).await;
    assert_eq!(job.starts_by(1_080).await.len(), 5);
    replica.locker.trigger_job("job").await.unwrap();
    assert_eq!(job.starts_by(1_083).await.len(), 6);
    assert_matches!(job.starts_by(1_999).await[5..], [(1_000, _)], "the run was the retry");
}

#[tokio::test(start_paused = true)]
async fn total_attempts_counts_failures_and_crashes_of_all_replicas() {
    let job = Job::new(Schedule::every(SECS(100)).total_attempts(1)).await;
    let job = Job { behaviour: |_| (SECS(3), Err("failed")), ..job };
    let first = job.replica(0).await;
    job.until(101).await;
    first.client.kill();
    job.until(120).await;
    assert_eq!(job.outcome().await, JobOutcome::Interrupted);
    tokio::join!(job.replica(0), job.replica(0));
    assert_eq!(job.starts_by(299).await, [(100, 100), (200, 200)]);
}

/// The replica stalls at each step between its acquisition and its last write.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn late_write_of_a_paused_replica_does_not_allow_another_attempt() {
    for (policy, delay_ms) in
        (6..14).map(|step| (["noeviction", "volatile-lru"][step % 2], step / 2))
    {
        let cluster = new_cluster(3);
        (0..3).for_each(|node| cluster.set_eviction_policy(node, policy));
        let job = Job {
            cluster,
            schedule: Schedule::every(SECS(20)).total_attempts(1),
            behaviour: |_| (SECS(0), Err("failed")),
            starts: Arc::default(),
        };
        job.until(3).await;
        let stalled = job.replica(0).await;
        (0..3).for_each(|node| stalled.client.set_link(node, LinkFaults::latency(1, 1)));
        job.until(20).await;
        sleep(Duration::from_millis(delay_ms.try_into().unwrap())).await;
        (0..3).for_each(|node| stalled.client.set_link(node, LinkFaults::latency(25_000, 25_000)));
        job.until(21).await;
        stalled.client.kill();
        let other = job.replica(0).await;
        job.until(48).await;
        job.replica(0).await;
        let starts = job.starts_by(50).await;
        assert!(starts.is_sorted_by(|a, b| a.0 < b.0), "{policy}, {delay_ms} ms: {starts:?}");
        other.task.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn limited_job_does_not_start_unless_its_start_is_stored() {
    let job = Job::new(Schedule::every(SECS(100)).total_attempts(1)).await;
    job.replica(0).await;
    job.until(10).await;
    // No write can exceed this revision.
    let value = format!("other - 0 {} ", u64::MAX);
    (0..3).for_each(|node| {
        job.cluster.set_key(node, "quorumlock:job:job", Some(&value), Some(SECS(150)));
    });
    assert_eq!(job.starts_by(150).await, []);
}

#[tokio::test(start_paused = true)]
async fn drain_finishes_the_run_or_hands_it_over_at_its_limit() {
    for (stop, limit, returns, expected) in [
        (50, 30, 50, &[(100, 100)][..]),
        (105, 30, 120, &[(100, 100)]),
        // A replica that has just started gives any standbys 3 s to retry.
        (105, 5, 110, &[(100, 100), (100, 113)]),
    ] {
        let job = Job::new(Schedule::every(SECS(100)).drain_timeout(SECS(limit))).await;
        let job = Job { behaviour: |_| (SECS(20), Ok(())), ..job };
        let locker = job.operator().await;
        let body = async |_: &_, at| job.run(at).await;
        locker.schedule_until("job", job.schedule.clone(), job.until(stop), body).await.unwrap();
        assert_eq!(job.cluster.now().as_secs(), returns);
        job.replica(0).await;
        assert_eq!(job.starts_by(150).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn outdated_copy_is_replaced_after_a_restart() {
    let job = Job::new(Schedule::every(SECS(1_000))).await;
    let Replica { locker, task, .. } = job.replica(0).await;
    job.until(10).await;
    task.abort();
    let key = "quorumlock:pause:job";
    locker.resume_job("job").await.unwrap();
    let snapshot = job.cluster.keys(0);
    locker.pause_job("job").await.unwrap();
    for node in 0..3 {
        job.cluster.crash(node);
        job.cluster.restart(node);
        for key in [key, "quorumlock:job:job"] {
            job.cluster.set_key(node, key, Some(&snapshot[key]), Some(SECS(1_000)));
        }
        sleep(SECS(31)).await;
    }
    assert!(locker.job("job").await.unwrap().unwrap().is_paused);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn trigger_survives_a_stall_at_any_step() {
    for delay_ms in 0..16 {
        let job = Job::new(Schedule::every(SECS(1_000))).await;
        let replica = job.replica(0).await;
        job.until(10).await;
        replica.locker.trigger_job("job").await.unwrap();
        while job.cluster.pttl(0, "quorumlock:lock:job") < 0 {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(delay_ms)).await;
        (1..3).for_each(|node| job.cluster.freeze(node));
        sleep(SECS(3)).await;
        (1..3).for_each(|node| job.cluster.thaw(node));
        assert_eq!(job.starts_by(40).await.len(), 1, "{delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn resuming_under_a_fast_clock_blocks_no_later_run() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let Replica { locker, task, .. } = job.replica(0).await;
    job.until(10).await;
    task.abort();
    locker.pause_job("job").await.unwrap();
    for jump_ms in [600_000, -600_000] {
        (0..3).for_each(|node| job.cluster.jump_clock(node, jump_ms));
        sleep(SECS(20)).await;
        locker.resume_job("job").await.unwrap();
    }
    job.replica(0).await;
    assert_eq!(job.starts_by(710).await.len(), 7);
}
