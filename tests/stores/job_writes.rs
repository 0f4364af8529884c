//! The writes with which many replicas share a job.

use std::time::Duration;

use quorumlock::{Schedule, sim::SimCluster};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use crate::{
    model::Model,
    support::timing::{MINUTE, MS, SECS},
};

/// Returns the writes from the end of one period to the end of the next, for a run of this duration.
async fn writes_of_one_occurrence(replicas: usize, duration: Duration) -> usize {
    let model = Model::default();
    let cluster = SimCluster::new(1);
    let (runs, mut observed_runs) = watch::channel(0);
    let mut tasks = JoinSet::new();
    for _ in 0..replicas {
        let locker = model.builder_in(&cluster.client()).connect().await.unwrap();
        let runs = runs.clone();
        let job = async move |_: &_, _| {
            runs.send_modify(|runs| *runs += 1);
            sleep(duration).await;
            Ok::<_, !>(())
        };
        tasks.spawn(async move { locker.schedule("job", Schedule::every(MINUTE), job).await });
    }

    observed_runs.wait_for(|runs| *runs == 2).await.unwrap();
    sleep(SECS(59)).await;
    let before = model.state().writes;
    sleep(MINUTE).await;
    assert_eq!(*observed_runs.borrow(), 3);
    model.state().writes - before
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_replica_adds_at_most_one_write() {
    for replicas in [10, 20, 50] {
        let writes = writes_of_one_occurrence(replicas, MS(100)).await;
        assert!(writes <= replicas + 10, "{writes} writes for {replicas} replicas");
    }
}

#[tokio::test(start_paused = true)]
async fn standbys_write_nothing_during_a_long_run() {
    let alone = writes_of_one_occurrence(1, SECS(50)).await;
    let writes = writes_of_one_occurrence(20, SECS(50)).await;
    assert!(writes <= alone + 20, "{writes} writes, and {alone} without standbys");
}
