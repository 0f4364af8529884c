//! Schedule changes, rollbacks, and records of released clients.

use super::*;

const DAY: u64 = 86_400;

impl Job {
    pub(super) fn with(&self, schedule: Schedule) -> Self {
        Self { schedule, ..self.clone() }
    }

    /// Runs a replica with a period of its own between two times.
    async fn deployed(&self, period: u64, from: u64, to: u64) {
        self.until(from).await;
        let replica = self.with(Schedule::every(SECS(period))).replica(0).await;
        self.until(to).await;
        replica.locker.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn changed_schedule_starts_with_its_next_time_and_so_does_a_rollback() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    job.deployed(100, 5, 130).await;
    job.deployed(60, 130, 210).await;
    job.deployed(100, 210, 310).await;
    assert_eq!(job.starts_by(0).await, [(100, 100), (180, 180), (300, 300)]);
}

#[tokio::test(start_paused = true)]
async fn success_outlasts_its_completion_record() {
    let job = Job::new(Schedule::every(SECS(1_000))).await;
    let short = job.with(Schedule::every(SECS(100)));
    job.until(950).await;
    let short = short.replica(0).await;
    // Its latency lets the short schedule run the occurrence that both contain.
    let long = job.replica(0).await;
    (0..3)
        .for_each(|node| long.client.set_link(node, quorumlock::sim::LinkFaults::latency(20, 20)));
    job.until(1_020).await;
    long.locker.shutdown().await;
    short.locker.shutdown().await;
    job.deployed(1_000, 1_500, 1_510).await;
    assert_eq!(job.starts_by(0).await, [(1_000, 1_000)]);
}

#[tokio::test(start_paused = true)]
async fn reset_occurrence_runs_again_after_a_restart() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let first = job.replica(0).await;
    job.until(110).await;
    assert_eq!(first.locker.reset_completion("job@occurrence:1800000100000").await, Ok(true));
    job.replica(0).await;
    assert_eq!(job.starts_by(150).await, [(100, 100), (100, 110)]);
}

#[tokio::test(start_paused = true)]
async fn first_run_is_caught_up_after_a_restart_beside_the_old_schedule() {
    let job = Job::new(Schedule::every(SECS(40))).await;
    job.replica(0).await;
    job.deployed(100, 10, 95).await;
    job.deployed(100, 105, 110).await;
    assert_eq!(job.starts_by(0).await, [(40, 40), (80, 80), (100, 105)]);
}

#[tokio::test(start_paused = true)]
async fn record_of_a_released_client_is_caught_up_and_stays_readable() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let (key, value) = ("quorumlock:job:job", format!("id@old {}000 1", START - 100));
    (0..3).for_each(|node| job.cluster.set_key(node, key, Some(&value), Some(SECS(DAY))));
    job.deployed(100, 5, 10).await;
    assert_eq!(job.starts_by(0).await.iter().map(|run| run.0).collect::<Vec<_>>(), [0]);
    let stored = job.cluster.keys(0).remove(key).unwrap();
    assert_eq!(stored.split(' ').collect::<Vec<_>>()[1..3], ["1800000000000", "1"]);

    // A released client restarts the revisions on the nodes that it reaches.
    let value = format!("id@old {}000 1", START + 100);
    (0..2).for_each(|node| job.cluster.set_key(node, key, Some(&value), Some(SECS(DAY))));
    job.deployed(100, 205, 210).await;
    assert!((0..3).all(|node| job.cluster.keys(node)[key].contains(" 1800000200000 1 ")));
}

#[tokio::test(start_paused = true)]
async fn withdrawn_schedule_is_new_again_after_the_other_has_run() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    job.replica(0).await;
    job.deployed(120, 10, 20).await;
    job.deployed(120, 130, 140).await;
    assert_eq!(job.starts_by(0).await, [(100, 100)]);
}

#[tokio::test(start_paused = true)]
async fn running_schedule_stays_known_after_a_canary_has_run() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    let first = job.replica(0).await;
    job.deployed(60, 10, 61).await;
    job.until(95).await;
    first.locker.shutdown().await;
    job.deployed(100, 105, 110).await;
    assert_eq!(job.starts_by(0).await, [(60, 60), (100, 105)]);
}
