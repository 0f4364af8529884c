//! Client tasks that must finish even if their caller is cancelled.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    sync::OnceLock,
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};
use tracing::Instrument;

use crate::{
    backend::interface::Pending,
    runtime::{Mutex, MutexGuard, Spawner, pacer::Pacer},
    types::AcquireError,
};

/// How long a shutdown waits for the tasks before it releases their locks.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const WAKE_INTERVAL: Duration = Duration::from_millis(100);

pub(in crate::client) struct Background {
    /// Dropped on shutdown, because it keeps the I/O thread running.
    spawner: Mutex<Option<Spawner>>,
    tasks: TaskTracker,
    /// Any number of calls can start a task at once.
    pacer: Pacer,
    /// Cancelled when the shutdown begins.
    pub(in crate::client) closing: CancellationToken,
    /// The locks whose work the shutdown has cancelled, once it has done so.
    pub(super) cancelled: OnceLock<Vec<String>>,
}

impl Background {
    pub(in crate::client) fn new(spawner: Spawner) -> Self {
        Self {
            spawner: Mutex::new(Some(spawner)),
            tasks: TaskTracker::new(),
            pacer: Pacer::new(),
            closing: CancellationToken::new(),
            cancelled: OnceLock::new(),
        }
    }

    fn spawner(&self) -> MutexGuard<'_, Option<Spawner>> {
        self.spawner.lock()
    }

    /// Starts a task on the client's runtime. The receiver fails if the client has stopped.
    pub(in crate::client) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.spawn_untracked(self.tasks.track_future(task))
    }

    /// Like [`spawn`](Self::spawn), but a shutdown does not wait for the task.
    pub(in crate::client) fn spawn_untracked<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        // A runtime that has ended drops the task at once, which must not happen under the mutex.
        let spawner = self.spawner().clone();
        if let Some(spawner) = spawner {
            let task = task.map(|output| drop(sender.send(output))).boxed();
            spawner.spawn(self.pacer.clone().run(task));
        }
        receiver
    }

    /// Starts a task on the client's runtime, which is aborted when the returned future is dropped.
    /// Also returns a spawner for the caller's runtime, whose timers the task keeps running.
    pub(in crate::client) fn spawn_beside_caller(
        &self,
        task: BoxFuture<'static, Result<(), AcquireError>>,
    ) -> Result<(Spawner, Pending<'_, ()>), AcquireError> {
        let spawner = self.spawner().clone().ok_or(AcquireError::ShutDown)?;
        let caller = spawner.for_caller();
        let woken = spawner.has_dedicated_thread().then(|| caller.clone());

        let (sender, receiver) = oneshot::channel();
        let task = async move {
            tokio::select! {
                biased;
                result = task => drop(sender.send(result)),
                never = keep_awake(woken) => never,
            }
        };
        let handle = AbortOnDropHandle::new(spawner.spawn(task.in_current_span()));
        let result = async move {
            let _abort_on_drop = handle;
            receiver.await.unwrap_or_else(|_| Err(self.stop_reason()))
        };
        Ok((caller, Box::pin(result)))
    }

    /// Why a task was dropped before it finished.
    pub(in crate::client) fn stop_reason(&self) -> AcquireError {
        if self.closing.is_cancelled() {
            AcquireError::ShutDown
        } else {
            AcquireError::RuntimeEnded
        }
    }

    /// Runs `future` until the shutdown begins.
    ///
    /// The shutdown waits for a poll in progress, so that no request follows its releases. It does
    /// not wait for the next poll, which may never happen.
    pub(in crate::client) async fn until_closing<T>(
        &self,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut until_closing = pin!(async {
            tokio::select! {
                biased;
                () = self.closing.cancelled() => None,
                output = future => Some(output),
            }
        });
        poll_fn(|context| {
            let _polling = self.tasks.token();
            until_closing.as_mut().poll(context)
        })
        .await
    }

    /// Begins the shutdown, and waits up to `DRAIN_TIMEOUT` for the tasks.
    pub(super) async fn close(&self) {
        self.closing.cancel();
        self.tasks.close();
        if !self.tasks.is_empty() && self.cancelled.get().is_none() {
            let finished = || {
                let tasks = self.tasks.clone();
                async move { tasks.wait().await }
            };
            self.wait_for(DRAIN_TIMEOUT, finished).await;
        }
    }

    /// Waits up to `limit` for an `event`, on both the client's runtime and the caller's. Work that
    /// blocks a worker can stop the timers of either.
    pub(super) async fn wait_for<F: Future<Output = ()> + Send + 'static>(
        &self,
        limit: Duration,
        event: impl Fn() -> F,
    ) {
        let watched_by_client = event();
        let on_client =
            self.spawn_untracked(async move { timeout(limit, watched_by_client).await });
        tokio::select! {
            biased;
            _ = timeout(limit, event()) => {}
            Ok(_) = on_client => {}
        }
    }

    /// Drops the spawner, so that the I/O thread can exit.
    pub(super) fn stop(&self) {
        self.spawner().take();
    }
}

/// One worker of a tokio runtime drives its timers and I/O. If a task blocks that worker, the idle
/// ones take over only once a new task wakes them.
async fn keep_awake(runtime: Option<Spawner>) -> ! {
    let Some(runtime) = runtime else { pending().await };
    loop {
        sleep(WAKE_INTERVAL).await;
        runtime.spawn(async {}).await.ok();
    }
}
