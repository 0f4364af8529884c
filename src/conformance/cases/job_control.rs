//! The status, pauses and triggers of scheduled jobs, and the records that they share with other jobs.

use std::{
    assert_matches,
    time::{Duration, SystemTime},
};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    JobError, JobOutcome, JobStatus, Locker, Once, Schedule,
    conformance::{
        context::{Context, HOUR, LIMIT, SECOND, connect, eventually},
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    triggered_run_shows_in_the_status,
    trigger_starts_only_its_own_job,
    paused_job_resumes_without_catching_up,
    retired_job_is_removed_with_its_request_but_stays_paused,
    caller_that_waited_for_a_success_skips,
];

const ERROR: &str = "no ' \\ %s\n\0é &run=1";

/// Starts a replica of a job that always fails, and returns the times of its runs.
async fn deploy(
    cx: &Context,
    schedule: Schedule,
) -> (AbortOnDropHandle<()>, mpsc::UnboundedReceiver<SystemTime>) {
    let locker = connect(cx.builder().identity("pod-7")).await;
    let (sender, runs) = mpsc::unbounded_channel();
    let task = tokio::spawn(async move {
        let job = async |_: &_, at| sender.send(at).map_or(Ok(()), |()| Err(ERROR));
        locker.schedule("job", schedule, job).await.ok();
    });
    (AbortOnDropHandle::new(task), runs)
}

async fn status(locker: &Locker, is_expected: impl Fn(&JobStatus) -> bool) -> JobStatus {
    let mut found = None;
    eventually("the job's status", async || {
        found = locker.job("job").await.ok().flatten().filter(&is_expected);
        found.is_some()
    })
    .await;
    found.unwrap()
}

async fn trigger_starts_only_its_own_job(cx: &Context) {
    let locker = cx.client().await;
    let (sender, mut runs) = mpsc::unbounded_channel();
    let _replicas = ["idle", "job", "other"].map(|name| {
        let locker = locker.clone();
        let sender = sender.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let job = async |_: &_, _| sender.send(name);
            locker.schedule(name, Schedule::every(1_000_000 * HOUR), job).await.ok();
        }))
    });
    status(&locker, |_| true).await;
    locker.trigger_job("job").await.unwrap();
    assert_eq!(timeout(LIMIT, runs.recv()).await, Ok(Some("job")));
}

async fn triggered_run_shows_in_the_status(cx: &Context) {
    let operator = cx.client().await;
    assert_matches!(operator.trigger_job("job").await, Err(JobError::Unknown { .. }));
    let (_replica, mut runs) = deploy(cx, Schedule::every(1_000_000 * HOUR)).await;
    let new = status(&operator, |_| true).await;
    assert_eq!((new.schedule.as_deref(), &new.last_run), (Some("@every 1000000h"), &None));
    assert_eq!(new.next_run, Some(SystemTime::UNIX_EPOCH + 1_000_000 * HOUR));

    let inspector = cx.builder().inspect_only().connect().await.unwrap();
    assert_matches!(inspector.pause_job("job").await, Err(JobError::Acquire(_)));
    assert_eq!(operator.trigger_job("job").await, Ok(true));
    timeout(LIMIT, runs.recv()).await.unwrap();
    let failed = status(&inspector, |job| job.last_error.is_some()).await;
    assert_eq!((failed.last_error.as_deref(), failed.is_triggered), (Some(ERROR), false));
    let run = failed.last_run.clone().unwrap();
    assert_eq!((run.outcome, run.host.as_deref()), (JobOutcome::Failed, Some("pod-7")));
    assert_eq!(inspector.jobs().await.unwrap(), [failed]);
    assert!(timeout(3 * SECOND, runs.recv()).await.is_err(), "the request ran twice");
}

async fn paused_job_resumes_without_catching_up(cx: &Context) {
    let operator = cx.client().await;
    let (_replica, mut runs) = deploy(cx, Schedule::every(SECOND).total_attempts(1)).await;
    timeout(LIMIT, runs.recv()).await.unwrap();

    assert_eq!(operator.pause_job("job").await, Ok(true));
    assert_eq!(operator.pause_job("job").await, Ok(false));

    // A replica that has read the records earlier starts its run before it releases the lock.
    operator.acquire("job").await.unwrap().release().await.unwrap();
    let mut last = SystemTime::UNIX_EPOCH;
    while let Ok(at) = runs.try_recv() {
        last = at;
    }
    assert!(timeout(3 * SECOND, runs.recv()).await.is_err(), "a paused job ran");
    assert_eq!(status(&operator, |job| job.is_paused).await.next_run, None);

    assert_eq!(operator.resume_job("job").await, Ok(true));
    assert_eq!(operator.resume_job("job").await, Ok(false));
    assert!(timeout(LIMIT, runs.recv()).await.unwrap().unwrap() >= last + 3 * SECOND);
}

async fn retired_job_is_removed_with_its_request_but_stays_paused(cx: &Context) {
    let operator = cx.client().await;
    let schedule = Schedule::every(1_000_000 * HOUR);
    let (mut replica, _) = deploy(cx, schedule.clone()).await;
    status(&operator, |_| true).await;
    replica.abort();
    (&mut replica).await.ok();

    assert_eq!(operator.trigger_job("job").await, Ok(true));
    assert_eq!(operator.cancel_job_trigger("job").await, Ok(true));
    assert_eq!(operator.cancel_job_trigger("job").await, Ok(false));
    assert_eq!(operator.trigger_job("job").await, Ok(true));
    assert_eq!(operator.pause_job("job").await, Ok(true));

    eventually("the removal", async || operator.remove_job("job").await.is_ok()).await;
    assert_eq!(operator.jobs().await, Ok(Vec::new()));
    let _replica = deploy(cx, schedule).await;
    let new = status(&operator, |_| true).await;
    assert_eq!((new.is_paused, new.is_triggered, new.last_run), (true, false, None));
}

async fn caller_that_waited_for_a_success_skips(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let period = 5 * SECOND;
    let called = Instant::now();
    let slow = async |_: &mut _| {
        sleep(period).await;
        Ok::<(), ()>(())
    };
    assert_eq!(a.once_per("job", period, slow).await, Ok(Once::Ran(())));
    let retry =
        async |waited| b.retry_once_per("job", period, waited, async |_| Ok::<(), ()>(())).await;
    assert_eq!(retry(called.elapsed()).await, Ok(Once::AlreadyRan));
    // The caller of the next period has not waited.
    eventually("the next run", async || retry(Duration::ZERO).await == Ok(Once::Ran(()))).await;
}
