//! Scheduled jobs in virtual time.

mod deployments;
mod control;
mod manual_runs;
mod lost_pauses;
mod removal;
mod polling;
mod soak;
mod jitter;
mod last_attempts;
mod rivals;
mod standbys;
mod overruns;

use std::{
    assert_matches,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use quorumlock::{
    AcquireError, JobStatus, Locker, Schedule,
    sim::{SimClient, SimCluster},
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::{
    fixture::{connect, new_cluster, new_fleet, process_with, set_round_trip},
    logs::Logs,
    support::{
        quarantine::connect_despite_quarantine,
        timing::{MS, SECS},
    },
};

/// The Unix time at which a simulation starts.
const START: u64 = 1_800_000_000;

#[derive(Clone)]
struct Job {
    cluster: SimCluster,
    schedule: Schedule,
    /// The duration and result of each run, by its index.
    behaviour: fn(usize) -> (Duration, Result<(), &'static str>),
    /// The scheduled and actual second of each start.
    starts: Arc<Mutex<Vec<(u64, u64)>>>,
}

struct Replica {
    client: SimClient,
    locker: Locker,
    task: JoinHandle<Option<Result<!, AcquireError>>>,
}

impl Job {
    async fn new(schedule: Schedule) -> Self {
        let cluster = new_cluster(3);
        connect(&cluster).await.shutdown().await;
        // Starts the replicas between two occurrences.
        sleep(SECS(4)).await;
        Self { cluster, schedule, behaviour: |_| (SECS(1), Ok(())), starts: Arc::default() }
    }

    async fn replica(&self, clock_offset_ms: i64) -> Replica {
        let client = self.cluster.client_with_wall_clock(clock_offset_ms);
        let locker = connect_despite_quarantine(Locker::builder().sim_client(&client)).await;
        let (job, process, scheduler) = (self.clone(), client.clone(), locker.clone());
        let task = tokio::spawn(async move {
            process
                .run(
                    scheduler
                        .schedule("job", job.schedule.clone(), async |_, at| job.run(at).await),
                )
                .await
        });
        Replica { client, locker, task }
    }

    async fn run(&self, at: SystemTime) -> Result<(), &'static str> {
        let at = at.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() - START;
        let (duration, result) = (self.behaviour)(self.starts.lock().unwrap().len());
        self.starts.lock().unwrap().push((at, (self.cluster.now() + SECS(1) / 10).as_secs()));
        sleep(duration).await;
        result
    }

    async fn status(&self) -> JobStatus {
        self.operator().await.job("job").await.unwrap().unwrap()
    }

    async fn until(&self, second: u64) {
        sleep(SECS(second).saturating_sub(self.cluster.now())).await;
    }

    async fn starts_by(&self, second: u64) -> Vec<(u64, u64)> {
        self.until(second).await;
        self.starts.lock().unwrap().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_client_clocks_are_ignored_and_a_new_job_does_not_catch_up() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    for offset_ms in [86_400_000, -86_400_000, 30_000] {
        job.replica(offset_ms).await;
    }
    assert_eq!(job.starts_by(250).await, [(100, 100), (200, 200)]);
}

#[tokio::test(start_paused = true)]
async fn failures_back_off_and_attempts_are_bounded() {
    let job = Job::new(Schedule::every(SECS(100)).attempts(2).catch_up(SECS(0))).await;
    let job = Job { behaviour: |_| (SECS(1), Err("failed")), ..job };
    tokio::join!(job.replica(0), job.replica(0));
    assert_eq!(
        job.starts_by(201).await,
        [(100, 100), (100, 106), (100, 112), (100, 123), (200, 200)]
    );
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_from_a_crashed_replica() {
    let job =
        Job { behaviour: |_| (SECS(3), Ok(())), ..Job::new(Schedule::every(SECS(100))).await };
    let first = job.replica(0).await;
    job.until(101).await;
    job.replica(0).await;
    first.client.kill();
    let starts = job.starts_by(201).await;
    assert_matches!(starts[..], [(100, 100), (100, 110..=115), (200, 200)], "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn long_run_is_neither_cancelled_nor_overlapped() {
    let job = Job::new(Schedule::every(SECS(20))).await;
    let job = Job { behaviour: |run| (SECS(if run == 0 { 50 } else { 1 }), Ok(())), ..job };
    tokio::join!(job.replica(0), job.replica(0));
    assert_eq!(job.starts_by(81).await, [(20, 20), (60, 70), (80, 80)]);
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_occurrence_within_the_window_catches_up() {
    let job = Job::new(Schedule::every(SECS(100)).catch_up(SECS(30))).await;
    for (start, stop) in [(5, 110), (120, 130), (320, 330), (440, 510)] {
        job.until(start).await;
        let replica = job.replica(0).await;
        job.until(stop).await;
        replica.locker.shutdown().await;
        assert_eq!(replica.task.await.unwrap(), Some(Err(AcquireError::ShutDown)));
    }
    assert_eq!(job.starts_by(0).await, [(100, 100), (300, 320), (500, 500)]);
}

#[tokio::test(start_paused = true)]
async fn record_outlasts_its_occurrence_by_the_skew_bound() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    job.replica(0).await;
    job.until(150).await;
    let ttl_ms = job.cluster.pttl(0, "quorumlock:done:job@occurrence:1800000100000");
    assert!((349_900..350_100).contains(&ttl_ms), "{ttl_ms}");
}

#[tokio::test(start_paused = true)]
async fn corrected_server_clocks_do_not_suppress_later_runs() {
    let job = Job::new(Schedule::every(SECS(100))).await;
    job.replica(0).await;
    for (jump_ms, until) in [(86_400_000, 150), (-86_400_000, 160)] {
        (0..3).for_each(|node| job.cluster.jump_clock(node, jump_ms));
        job.until(until).await;
    }
    assert!(job.starts_by(350).await.ends_with(&[(200, 200), (300, 300)]));
}

#[cfg(feature = "cron")]
#[tokio::test(start_paused = true)]
async fn cron_schedule_follows_its_time_zone() {
    // The simulation starts at 08:00 UTC in January.
    let job = Job::new(Schedule::cron("2,3 9 * * *", "Europe/Berlin").unwrap()).await;
    job.replica(0).await;
    assert_eq!(job.starts_by(300).await, [(120, 120), (180, 180)]);
}

#[tokio::test(start_paused = true)]
async fn invalid_schedule_is_rejected() {
    for schedule in [
        Schedule::every(SECS(0)),
        Schedule::every(SECS(1)).attempts(0),
        Schedule::every(SECS(1)).total_attempts(0),
    ] {
        let result = Job::new(schedule).await.replica(0).await.task.await.unwrap();
        assert_matches!(result, Some(Err(AcquireError::Options(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn overlong_name_is_reported_with_its_own_length() {
    let locker = Job::new(Schedule::every(SECS(1))).await.operator().await;
    for len in [993, 2_000] {
        let (name, job) = ("x".repeat(len), async |_: &_, _| Ok::<(), !>(()));
        let Err(error) = locker.schedule(&name, Schedule::every(SECS(1)), job).await;
        assert_eq!(error, quorumlock::OptionsError::ResourceTooLong { len, max: 992 }.into());
    }
}

#[tokio::test(start_paused = true)]
async fn history_survives_a_rolling_restart_during_a_long_run() {
    let job =
        Job { behaviour: |_| (SECS(150), Ok(())), ..Job::new(Schedule::every(SECS(200))).await };
    let first = job.replica(0).await;
    job.until(201).await;
    for node in 0..3 {
        job.cluster.crash(node);
        job.cluster.restart(node);
        sleep(SECS(31)).await;
    }
    first.locker.shutdown().await;
    job.replica(0).await;
    assert_eq!(job.starts_by(300).await, [(200, 200), (200, 297)]);
}

#[tokio::test(start_paused = true)]
async fn runs_before_a_flush_do_not_count_as_skipped() {
    let warnings = Logs::default();
    let _subscriber = warnings.capture_warnings();
    let job = Job::new(Schedule::every(SECS(100))).await;
    let replica = job.replica(0).await;
    assert_eq!(job.starts_by(1_010).await.len(), 10);

    replica.client.pause();
    (0..3).for_each(|node| job.cluster.flush_all(node));
    job.until(1_501).await;
    replica.client.resume();
    assert_eq!(job.starts_by(1_550).await.len(), 11);

    let mut skips = warnings.messages();
    skips.retain(|message| message.contains("skipped="));
    assert!(skips.len() == 1 && skips[0].ends_with("skipped=4"), "{skips:?}");
}

#[tokio::test(start_paused = true)]
async fn job_that_loses_its_lock_before_each_run_warns() {
    let cluster = new_cluster(3);
    let (process, locker) = process_with(&cluster, new_fleet().max_hold(MS(250))).await;
    set_round_trip(&cluster, &process, 100);
    let logs = Logs::default();
    let _logging = logs.capture_warnings();

    let never_runs = async |_: &_, _| -> Result<(), !> { panic!("the job ran") };
    let scheduler = locker.schedule("job", Schedule::every(SECS(10)), never_runs);
    timeout(SECS(30), scheduler).await.unwrap_err();
    let warnings = logs.take();
    assert!(warnings.iter().any(|line| line.contains("reached max_hold")), "{warnings:?}");
}
