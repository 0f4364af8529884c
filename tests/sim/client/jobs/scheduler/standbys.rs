//! Replicas that stand by while another one runs an occurrence.

use quorumlock::LockOptions;
use tokio::task::JoinSet;

use super::*;
use crate::{
    fixture::{process, set_round_trip},
    support::timing::{HOUR, MINUTE, MS},
};

#[derive(Clone, Copy, Debug)]
enum Failure {
    Error,
    /// The job hangs until its lock reaches `max_hold`.
    MaxHold,
    Revocation,
}

/// Returns the replicas that start the first occurrence, whose first attempt fails.
async fn attempts(period: Duration, failure: Failure, stagger: Duration) -> Vec<usize> {
    let cluster = SimCluster::new(3);
    let (started, mut starts) = tokio::sync::watch::channel(Vec::new());
    let mut tasks = JoinSet::new();
    for replica in 0..3 {
        sleep(stagger).await;
        let (_, locker) = process(&cluster).await;
        let locker = locker.with_options(LockOptions::new().max_hold(SECS(20)));
        let started = started.clone();
        let job = async move |_: &_, _| {
            started.send_modify(|starts| starts.push(replica));
            let is_retry = started.borrow().len() > 1;
            match failure {
                _ if is_retry => return Ok(()),
                Failure::Error => sleep(stagger).await,
                Failure::MaxHold | Failure::Revocation => sleep(HOUR).await,
            }
            Err("failed")
        };
        tasks.spawn(async move { locker.schedule("job", Schedule::every(period), job).await });
    }

    starts.wait_for(|starts| !starts.is_empty()).await.unwrap();
    if matches!(failure, Failure::Revocation) {
        let (_, operator) = process(&cluster).await;
        let holder = operator.holder("job").await.unwrap().unwrap();
        operator.revoke("job", &holder).await.unwrap();
    }
    sleep(period.min(MINUTE) - SECS(1)).await;
    starts.borrow().clone()
}

#[tokio::test(start_paused = true)]
async fn another_replica_retries_first() {
    let cases = [
        (SECS(5), Failure::Error),
        (SECS(30), Failure::Error),
        (MINUTE, Failure::Error),
        (MINUTE, Failure::MaxHold),
        (MINUTE, Failure::Revocation),
    ];
    for (period, failure) in cases {
        // These cover the phases of the replicas' polls.
        for stagger in [50, 450, 950, 1_450].map(MS) {
            let attempts = attempts(period, failure, stagger).await;
            let is_shared = matches!(attempts[..], [first, second] if first != second);
            assert!(is_shared, "{period:?} {failure:?} {stagger:?}: {attempts:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_within_a_poll_of_the_expiry() {
    let job =
        Job { behaviour: |_| (SECS(3), Ok(())), ..Job::new(Schedule::every(SECS(100))).await };
    let replicas = [job.replica(0).await, job.replica(0).await];
    job.until(201).await;
    // Only the holder's client has the lock.
    for replica in &replicas {
        let error = replica.locker.try_acquire("job").await.unwrap_err();
        if error.to_string().contains("held by this client") {
            replica.client.kill();
        }
    }
    let starts = job.starts_by(299).await;
    assert!(matches!(starts[..], [(100, 100), (200, 200), (200, 210..=212)]), "{starts:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn hundred_replicas_keep_the_lock_busy_only_briefly() {
    const STEP: Duration = Duration::from_millis(10);
    for nodes in [1, 3] {
        let cluster = SimCluster::new(nodes);
        let mut tasks = JoinSet::new();
        let (runs, mut observed_runs) = tokio::sync::watch::channel(0);
        for _ in 0..100 {
            let (client, locker) = process(&cluster).await;
            set_round_trip(&cluster, &client, 20);
            let runs = runs.clone();
            let job = async move |_: &_, _| {
                runs.send_modify(|runs| *runs += 1);
                sleep(MS(100)).await;
                Ok::<_, Infallible>(())
            };
            tasks.spawn(async move { locker.schedule("job", Schedule::every(MINUTE), job).await });
        }

        observed_runs.wait_for(|runs| *runs == 2).await.unwrap();
        let mut busy = Duration::ZERO;
        for _ in 0..3_000 {
            if (0..nodes).any(|node| cluster.pttl(node, "quorumlock:lock:job") > 0) {
                busy += STEP;
            }
            sleep(STEP).await;
        }
        assert!((MS(100)..=MS(2_500)).contains(&busy), "{nodes} nodes: {busy:?}");
    }
}
