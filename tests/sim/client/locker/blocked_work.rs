//! Shutdowns beside a closure that is inside a poll.

use std::{
    assert_matches,
    future::ready,
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use futures::FutureExt;
use quorumlock::{
    AcquireError, FencedGuard, LockGuard, Locker, OnceError, RunError, Schedule, store::MemoryStore,
};
use tokio::{sync::Notify, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::{DEFAULT_TTL, ROUND_TRIP, holders, one_client, pass, timed, two_clients},
    logs::Logs,
    support::{
        blocked::{Blocked, Blocker},
        futures::give_up_after,
        timing::{HOUR, LIMIT, MINUTE, MS, SECS},
    },
};

const CANCELLATION_TIME: Duration = Duration::from_millis(500);

/// The body of a closure that blocks once its call has been moved to another thread.
#[derive(Clone, Default)]
struct Work {
    blocker: Blocker,
    has_moved: Arc<Notify>,
    lost: Arc<OnceLock<CancellationToken>>,
}

impl Work {
    async fn run(&self, guard: &LockGuard) {
        self.lost.set(guard.lost_token()).unwrap();
        self.has_moved.notified().await;
        self.blocker.block();
    }

    async fn start<T: Send + 'static>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> Blocked<T> {
        let mut call = call.boxed();
        assert!(timeout(MINUTE, &mut call).await.is_err());
        self.has_moved.notify_one();
        self.blocker.start(call)
    }
}

async fn block_in_run(locker: &Locker, work: &Work) -> Blocked<Result<(), RunError>> {
    let locker = locker.clone();
    let body = work.clone();
    let call = async move {
        let closure = async |guard: &FencedGuard| {
            body.run(guard).await;
            Ok(())
        };
        locker.run("r", closure).await
    };
    work.start(call).await
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_blocked_closure_is_left_to_expire() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let (_cluster, locker, other) = two_clients(3).await;
    let work = Work::default();
    let call = block_in_run(&locker, &work).await;

    let (drained, took) = timed(locker.shutdown()).await;
    assert_eq!(drained.cancelled, ["r"]);
    assert_eq!(drained.unanswered, []);
    assert!(took <= CANCELLATION_TIME + ROUND_TRIP, "{took:?}");
    assert!(work.lost.get().unwrap().is_cancelled());
    let [_, warning] = &logs.messages()[..] else { panic!("{:?}", logs.messages()) };
    assert!(warning.contains("left to expire") && warning.contains(r#"["r"]"#), "{warning}");

    let (_guard, waited) = timed(other.acquire("r").map(Result::unwrap)).await;
    assert!(waited > DEFAULT_TTL / 2 && waited <= DEFAULT_TTL, "{waited:?}");
    assert_eq!(call.finish().await, Err(RunError::Lost));
}

#[tokio::test(start_paused = true)]
async fn closure_that_reacts_to_the_loss_is_released() {
    let (cluster, locker) = one_client(3).await;
    let work = Work::default();
    let call = block_in_run(&locker, &work).await;

    let mut shutdown = Box::pin(locker.shutdown());
    timeout(MS(100), &mut shutdown).await.unwrap_err();
    assert_eq!(call.finish().await, Err(RunError::Lost));
    let (_, took) = timed(shutdown).await;
    assert!(took < MS(100), "{took:?}");
    assert_eq!(holders(&cluster), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn other_guards_agree_on_their_loss_while_the_shutdown_waits() {
    let (cluster, locker) = one_client(3).await;
    let mut guard = locker.acquire("plain").await.unwrap();
    let _idle = locker.acquire("idle").await.unwrap();
    let election = locker.campaign("leader").unwrap();
    let token = election.changed(None).await.unwrap();
    let work = Work::default();
    let call = block_in_run(&locker, &work).await;

    // The shutdown continues in the background.
    assert!(give_up_after(1, locker.shutdown()).await.is_none());
    assert!(!election.is_leader());
    assert_eq!(election.changed(token).await, Ok(None));
    assert!(guard.is_lost() && guard.lost().now_or_never().is_some());
    assert!(guard.run(async { unreachable!() }).await.is_err_and(|error| error.is_lost()));
    assert!(guard.extend(DEFAULT_TTL).await.unwrap_err().is_lost());
    assert!(guard.release().await.unwrap_err().is_lost());

    pass(SECS(1)).await;
    let locks: Vec<_> = cluster.keys(0).into_keys().filter(|key| key.contains(":lock:")).collect();
    assert_eq!(locks, ["quorumlock:lock:r"]);
    call.finish().await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn one_off_job_that_returns_at_the_loss_is_not_recorded() {
    let (_cluster, locker, other) = two_clients(3).await;
    let work = Work::default();
    let body = work.clone();
    let client = locker.clone();
    let job = async move |guard: &mut LockGuard| {
        body.run(guard).await;
        Ok::<_, !>(())
    };
    let call = work.start(async move { client.once("job", HOUR, job).await }).await;

    let mut shutdown = Box::pin(locker.shutdown());
    timeout(MS(100), &mut shutdown).await.unwrap_err();
    assert_matches!(call.finish().await, Err(OnceError::Lost));
    shutdown.await;
    assert_eq!(other.completion_ttl("job").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_that_returns_at_the_loss_has_not_succeeded() {
    let (_cluster, locker) = one_client(3).await;
    let work = Work::default();
    let body = work.clone();
    let client = locker.clone();
    let stop = CancellationToken::new();
    let stopped = stop.clone().cancelled_owned();
    let job = async move |guard: &FencedGuard, _| {
        body.run(guard).await;
        Ok::<_, !>(())
    };
    let schedule = Schedule::every(SECS(30));
    let mut call =
        async move { client.schedule_until("job", schedule, stopped, job).await }.boxed();
    timeout(MINUTE, &mut call).await.unwrap_err();
    stop.cancel();
    work.has_moved.notify_one();
    let call = work.blocker.start(call);

    let mut shutdown = Box::pin(locker.shutdown());
    timeout(MS(100), &mut shutdown).await.unwrap_err();
    assert_eq!(call.finish().await, Err(AcquireError::ShutDown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shutdown_returns_although_the_work_blocks_the_only_worker() {
    let settings = Locker::builder().store(MemoryStore::new()).ttl(MINUTE).dedicated_thread();
    let locker = settings.connect().await.unwrap();
    let (unblock, blocked) = mpsc::channel::<()>();
    let (started, has_started) = mpsc::channel();

    // This closure blocks even before it returns a future.
    let client = locker.clone();
    let closure = move |_: &FencedGuard| {
        started.send(()).unwrap();
        ready(Ok::<_, RunError>(blocked.recv_timeout(LIMIT)))
    };
    let work = tokio::spawn(async move { client.run("r", closure).await });
    has_started.recv().unwrap();

    assert_eq!(locker.shutdown().await.cancelled, ["r"]);
    unblock.send(()).expect("the work is still blocked");
    assert_eq!(work.await.unwrap(), Err(RunError::Lost));
}
