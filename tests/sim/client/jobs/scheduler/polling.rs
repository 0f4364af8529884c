//! The reads that a client shares between its jobs, and between its watchers.

use futures::{StreamExt, future::join_all};
use tokio::time::timeout;

use super::*;
use crate::fixture::{connect_with, new_cluster};

const JOBS: usize = 260;
const YEAR: Duration = Duration::from_hours(365 * 24);

/// Schedules idle jobs, and returns the indices of those that have run.
async fn schedule(locker: &Locker, jobs: usize) -> Arc<Mutex<Vec<usize>>> {
    let runs = Arc::<Mutex<Vec<usize>>>::default();
    for index in 0..jobs {
        let (locker, runs) = (locker.clone(), Arc::clone(&runs));
        tokio::spawn(async move {
            let job = async |_: &_, _| {
                runs.lock().unwrap().push(index);
                Ok::<(), !>(())
            };
            locker.schedule(&format!("job-{index}"), Schedule::every(YEAR), job).await
        });
        sleep(Duration::from_millis(7)).await;
    }
    sleep(SECS(5)).await;
    runs
}

/// Returns the simulation's trace of the next `seconds`.
async fn trace(cluster: &SimCluster, seconds: u64) -> String {
    cluster.start_trace();
    sleep(SECS(seconds)).await;
    cluster.take_trace()
}

#[tokio::test(start_paused = true)]
async fn idle_jobs_share_their_requests_and_a_broken_key_delays_no_trigger() {
    let cluster = new_cluster(1);
    let locker = connect_with(&cluster, Locker::builder()).await;
    let runs = schedule(&locker, JOBS).await;
    let lines = trace(&cluster, 10).await.lines().count();
    assert!((5..100).contains(&lines), "{lines}");

    cluster.set_key(0, "quorumlock:trigger:job-10", None, None);
    for (index, denied) in [(1, "SCAN"), (99, "MGET"), (JOBS - 1, "ACL")] {
        cluster.deny_command(0, denied);
        locker.trigger_job(&format!("job-{index}")).await.unwrap();
        sleep(SECS(3)).await;
        assert_eq!(std::mem::take(&mut *runs.lock().unwrap()), [index]);
    }
}

#[tokio::test(start_paused = true)]
async fn evicted_trigger_is_read_from_the_mirror() {
    let cluster = new_cluster(1);
    cluster.set_eviction_policy(0, "volatile-lru");
    let locker = connect_with(&cluster, Locker::builder()).await;
    let runs = schedule(&locker, 2).await;
    locker.trigger_job("job-1").await.unwrap();
    cluster.evict(0, |key| key.contains("trigger:"));
    sleep(SECS(3)).await;
    assert_eq!(*runs.lock().unwrap(), [1]);
}

#[tokio::test(start_paused = true)]
async fn poll_prefers_the_newest_copy_and_needs_only_a_quorum() {
    const TRIGGER: &str = "quorumlock:trigger:job-0";
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, Locker::builder()).await;
    let runs = schedule(&locker, 1).await;
    locker.trigger_job("job-0").await.unwrap();
    sleep(SECS(3)).await;
    let closed = cluster.keys(0).remove(TRIGGER).unwrap();
    locker.trigger_job("job-0").await.unwrap();
    cluster.set_key(0, TRIGGER, Some(&closed), Some(YEAR));
    cluster.freeze(2);
    sleep(SECS(5)).await;
    assert_eq!(*runs.lock().unwrap(), [0, 0]);
}

#[tokio::test(start_paused = true)]
async fn watchers_share_their_requests_until_the_last_one_leaves() {
    let cluster = new_cluster(1);
    let locker = connect_with(&cluster, Locker::builder()).await;
    let _held = locker.acquire("lock-0").await.unwrap();
    let watch = |index| locker.watch_holder(&format!("lock-{index}"));
    let mut watchers: Vec<_> = (0..100).map(watch).collect();
    join_all(watchers.iter_mut().map(StreamExt::next)).await;
    let mut changes = futures::stream::select_all(watchers);
    let (change, busy) = tokio::join!(timeout(SECS(5), changes.next()), trace(&cluster, 5));
    assert!(change.is_err());
    assert!((20..200).contains(&busy.lines().count()), "{busy}");

    let _guard = locker.acquire("lock-42").await.unwrap();
    assert!(timeout(SECS(1), changes.next()).await.unwrap().flatten().is_some());
    drop(changes);
    assert!(!trace(&cluster, 5).await.contains("lock-99"));
    assert!(busy.contains("lock-99"), "{busy}");
}
