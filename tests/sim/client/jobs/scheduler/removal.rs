//! Removing a job, and withdrawing a requested run.

use std::assert_matches;

use quorumlock::{JobError, LockOptions, sim::LinkFaults};

use super::*;

#[tokio::test(start_paused = true)]
async fn removed_job_does_not_return_from_an_outdated_node() {
    for policy in ["noeviction", "volatile-lru"] {
        let job = Job::new(Schedule::every(SECS(100))).await;
        (0..3).for_each(|node| job.cluster.set_eviction_policy(node, policy));
        let Replica { locker, task, .. } = job.replica(0).await;
        job.until(110).await;
        task.abort();
        locker.pause_job("job").await.unwrap();
        locker.trigger_job("job").await.unwrap();
        let snapshot = job.cluster.keys(0);
        assert_eq!(locker.remove_job("job").await, Ok(true));
        job.cluster.crash(0);
        job.cluster.restart(0);
        for key in ["quorumlock:job:job", "quorumlock:pause:job", "quorumlock:trigger:job"] {
            job.cluster.set_key(0, key, Some(&snapshot[key]), Some(SECS(1_000)));
            job.cluster.evict(1, |evicted| evicted == key && policy != "noeviction");
        }
        job.until(210).await;
        assert_eq!(locker.jobs().await, Ok(Vec::new()));
        assert_matches!(locker.pause_job("job").await, Err(JobError::Unknown { .. }));
        assert_eq!(locker.remove_job("job").await, Ok(false));
        assert_eq!(locker.completions().await.unwrap(), ["job@occurrence:1800000100000"]);

        job.replica(0).await;
        job.until(215).await;
        assert_eq!(job.status().await.last_run, None);
        assert_eq!(locker.resume_job("job").await, Ok(true));
        assert_eq!(job.starts_by(310).await, [(100, 100), (300, 300)]);
    }
}

#[tokio::test(start_paused = true)]
async fn removal_waits_for_the_run_and_running_replicas_register_a_new_job() {
    let job = Job::new(Schedule::every(SECS(100)).attempts(1)).await;
    let job = Job { behaviour: |_| (SECS(5), Err("failed")), ..job };
    let locker = job.replica(0).await.locker;
    job.until(101).await;
    let impatient = locker.with_options(LockOptions::new().wait_timeout(SECS(1)));
    assert!(impatient.remove_job("job").await.unwrap_err().is_contended());
    job.until(120).await;
    assert_eq!(locker.remove_job("job").await, Ok(true));
    job.until(125).await;
    let status = job.status().await;
    assert_eq!((status.last_run, status.last_error), (None, None));
    job.replica(0).await;
    assert_eq!(job.starts_by(201).await, [(100, 100), (200, 200)]);
}

#[tokio::test(start_paused = true)]
async fn removed_job_stays_paused_on_a_replica_that_still_schedules_it() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let locker = job.replica(0).await.locker;
    job.until(10).await;
    locker.pause_job("job").await.unwrap();
    job.until(20).await;
    locker.remove_job("job").await.unwrap();
    assert_eq!(job.starts_by(110).await, []);
    assert!(job.status().await.is_paused);
    assert_eq!(locker.resume_job("job").await, Ok(true));
    assert_eq!(job.starts_by(210).await, [(200, 200)]);
}

#[tokio::test(start_paused = true)]
async fn removal_needs_only_a_quorum() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let Replica { locker, task, .. } = job.replica(0).await;
    job.until(10).await;
    task.abort();
    locker.pause_job("job").await.unwrap();
    locker.trigger_job("job").await.unwrap();
    job.cluster.crash(0);
    assert_eq!(locker.remove_job("job").await, Ok(true));
    job.cluster.restart(0);
    job.until(60).await;
    assert_eq!(locker.jobs().await, Ok(Vec::new()));
    assert_eq!(locker.resume_job("job").await, Ok(true));
    job.replica(0).await;
    assert_eq!(job.starts_by(110).await, [(100, 100)]);
}

#[tokio::test(start_paused = true)]
async fn loss_after_a_removal_repeats_no_occurrence() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let locker = job.replica(0).await.locker;
    job.until(110).await;
    locker.remove_job("job").await.unwrap();
    job.until(120).await;
    (0..3).for_each(|node| job.cluster.crash(node));
    (0..3).for_each(|node| job.cluster.restart(node));
    job.until(160).await;
    job.replica(0).await;
    assert_eq!(job.starts_by(210).await, [(100, 100), (200, 200)]);
}

/// The withdrawal arrives at each step between the replica's acquisition and the run.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn request_is_either_withdrawn_or_run() {
    let mut results = Vec::new();
    for delay_ms in (0..100).step_by(5) {
        let job = Job::new(Schedule::every(SECS(1_000))).await;
        let (replica, operator) = (job.replica(0).await, job.operator().await);
        for (node, ms) in [4, 8, 12].into_iter().enumerate() {
            replica.client.set_link(node, LinkFaults::latency(ms, ms));
        }
        job.until(6).await;
        operator.trigger_job("job").await.unwrap();
        while job.cluster.pttl(0, "quorumlock:lock:job") < 0 {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(delay_ms)).await;
        let is_withdrawn = operator.cancel_job_trigger("job").await.unwrap();
        assert_eq!(job.starts_by(12).await.len(), usize::from(!is_withdrawn), "{delay_ms} ms");
        results.push(is_withdrawn);
    }
    assert!(results.contains(&true) && results.contains(&false), "{results:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn withdrawal_on_a_minority_is_not_reported_as_a_success() {
    for (to_replica, to_operator) in [([2, 1, 1], [1, 8, 8]), ([8, 1, 1], [1, 8, 8])] {
        for delay_ms in 0..70 {
            let job = Job::new(Schedule::every(SECS(10))).await;
            let job = Job { behaviour: |_| (Duration::ZERO, Ok(())), ..job };
            let replica = job.replica(0).await;
            let process = job.cluster.client();
            let operator = Locker::builder().sim_client(&process).connect().await.unwrap();
            for (node, (near, far)) in to_replica.into_iter().zip(to_operator).enumerate() {
                replica.client.set_link(node, LinkFaults::latency(near, near));
                process.set_link(node, LinkFaults::latency(far, far));
            }
            job.until(5).await;
            operator.pause_job("job").await.unwrap();

            // The replica takes the request when its occurrence is due.
            sleep(Duration::from_millis(9_800) - job.cluster.now()).await;
            operator.trigger_job("job").await.unwrap();
            sleep(Duration::from_millis(9_950 + delay_ms) - job.cluster.now()).await;
            let is_withdrawn = operator.cancel_job_trigger("job").await.unwrap();
            assert_eq!(job.starts_by(13).await.len(), usize::from(!is_withdrawn), "{delay_ms} ms");
            replica.locker.shutdown().await;
        }
    }
}
