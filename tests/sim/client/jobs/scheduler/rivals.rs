//! Two schedules under one name.

use quorumlock::{OptionsError, sim::LinkFaults};

use super::*;

const REMEDY: &str = "give each job its own name";

impl Job {
    fn spawn_on(&self, locker: &Locker, period: u64) -> JoinHandle<AcquireError> {
        let (job, locker) = (self.clone(), locker.clone());
        tokio::spawn(async move {
            let schedule = Schedule::every(SECS(period));
            let Err(error) =
                locker.schedule("job", schedule, async |_, at| job.run(at).await).await;
            error
        })
    }
}

fn count_remedies(logs: &Logs) -> usize {
    logs.messages().iter().filter(|message| message.contains(REMEDY)).count()
}

#[tokio::test(start_paused = true)]
async fn second_schedule_of_a_client_fails_and_leaves_the_first_running() {
    let job = Job::new(Schedule::every(SECS(20))).await;
    let locker = job.replica(0).await.locker;
    let error = timeout(SECS(6), job.spawn_on(&locker, 30)).await.unwrap().unwrap();
    assert_eq!(error, OptionsError::ScheduledTwice { name: "job".into() }.into());
    assert!(error.to_string().contains(REMEDY) && !error.is_retryable(), "{error}");
    assert_eq!(job.starts_by(45).await, [(20, 20), (40, 40)]);
}

#[tokio::test(start_paused = true)]
async fn schedule_can_start_just_before_the_one_that_it_replaces_ends() {
    let job = Job::new(Schedule::every(SECS(20))).await;
    let old = job.replica(0).await;
    let _new = job.spawn_on(&old.locker, 30);
    sleep(SECS(4)).await;
    old.task.abort();
    assert_eq!(job.starts_by(45).await, [(30, 30)]);
}

#[tokio::test(start_paused = true)]
async fn same_schedule_twice_on_a_client_works_like_two_replicas_and_warns() {
    let logs = Logs::default();
    let _subscriber = logs.capture_warnings();
    let job = Job::new(Schedule::every(SECS(20))).await;
    let first = job.replica(0).await;
    let _second = job.spawn_on(&first.locker, 20);
    job.until(30).await;
    first.task.abort();
    assert_eq!(job.starts_by(45).await, [(20, 20), (40, 40)]);
    assert_eq!(count_remedies(&logs), 1);
}

#[cfg(feature = "cron")]
#[tokio::test(start_paused = true)]
async fn schedules_without_a_common_time_share_a_name_without_a_warning() {
    let logs = Logs::default();
    let _subscriber = logs.capture_warnings();
    let job = Job::new(Schedule::cron("30 * * * * *", "UTC").unwrap()).await;
    let locker = job.replica(0).await.locker;
    let _other = job.spawn_on(&locker, 60);
    assert_eq!(job.starts_by(125).await, [(30, 30), (60, 60), (90, 90), (120, 120)]);
    assert_eq!(count_remedies(&logs), 0);
}

#[tokio::test(start_paused = true)]
async fn each_run_that_another_schedule_takes_causes_one_warning() {
    // Replicas queue with the shorter periods, and stand by with the longer ones.
    for period in [20, 60] {
        let logs = Logs::default();
        let _subscriber = logs.capture_warnings();
        let job = Job::new(Schedule::every(SECS(period))).await;
        let rare = job.with(Schedule::every(SECS(2 * period)));
        let replicas = [job.replica(0).await, rare.replica(0).await];

        // Two of the four times belong to both schedules.
        assert_eq!(job.starts_by(4 * period + 15).await.len(), 4);
        assert_eq!(count_remedies(&logs), 2, "{:?}", logs.messages());
        for replica in replicas {
            replica.task.abort();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn run_that_a_later_time_of_another_schedule_supersedes_causes_a_warning() {
    let logs = Logs::default();
    let _subscriber = logs.capture_warnings();
    let job = Job::new(Schedule::every(SECS(1_000)).jitter(SECS(500))).await;
    job.until(990).await;
    job.replica(0).await;
    job.with(Schedule::every(SECS(150))).replica(0).await;
    assert_eq!(job.starts_by(1_060).await, [(1_050, 1_050)]);
    assert_eq!(count_remedies(&logs), 1, "{:?}", logs.messages());
}

#[tokio::test(start_paused = true)]
async fn run_that_another_schedule_takes_for_longer_than_a_period_causes_a_warning() {
    let logs = Logs::default();
    let _subscriber = logs.capture_warnings();
    let job = Job::new(Schedule::every(SECS(20))).await;
    job.until(85).await;
    let rare = Job { behaviour: |_| (SECS(30), Ok(())), ..job.with(Schedule::every(SECS(100))) };
    rare.replica(0).await;
    // Its latency lets the rare schedule run the occurrence that both contain.
    let frequent = job.replica(0).await;
    (0..3).for_each(|node| frequent.client.set_link(node, LinkFaults::latency(20, 20)));

    assert_eq!(job.starts_by(135).await, [(100, 100), (120, 130)]);
    assert_eq!(count_remedies(&logs), 1, "{:?}", logs.messages());
}
