//! The thread on which a client runs its connections and renewals.
//!
//! One blocked tokio worker can stall the timers and I/O of its whole runtime, so renewal needs a runtime that runs no
//! application code. Each client has its own thread. There is no process-wide state for a forked child to inherit.

use std::{io, sync::mpsc, thread, time::Duration};

use tokio::{
    runtime::{Builder, Handle},
    sync::{oneshot, watch},
};

/// How long the shutdown of the parent runtime waits for the thread to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the thread running until the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct KeepAlive {
    _receiver: watch::Receiver<()>,
}

/// Starts the thread, and blocks until it can return the handle of the thread's runtime.
///
/// The thread stops when every [`KeepAlive`] is dropped, or when `parent` shuts down.
pub(crate) fn start(parent: &Handle) -> io::Result<(Handle, KeepAlive)> {
    // These two channels carry no messages. The thread stops when `keep_alive` and all its clones
    // are dropped, or when `stop` is dropped.
    let (all_keep_alives, keep_alive) = watch::channel(());
    let (stop, stop_requested) = oneshot::channel::<!>();
    // Carries the runtime's handle, and then disconnects when the thread ends.
    let (to_caller, from_thread) = mpsc::channel::<io::Result<Handle>>();

    thread::Builder::new().name("quorumlock-io".to_owned()).spawn(move || {
        run_thread(&to_caller, &all_keep_alives, stop_requested);
    })?;

    let build_result = from_thread.recv().map_err(io::Error::other)?;
    let runtime = build_result?;

    // When `parent` shuts down, it drops this task, which drops `stop` and waits for the thread.
    #[expect(clippy::disallowed_methods, reason = "the task ends with the thread")]
    parent.spawn(StopOnDrop { stop: Some(stop), from_thread }.until_stopped());
    Ok((runtime, KeepAlive { _receiver: keep_alive }))
}

/// Builds a runtime, sends its handle or the error to the caller of [`start`], and runs it until
/// every [`KeepAlive`] is dropped, which closes `all_keep_alives`, or the application's runtime
/// shuts down, which closes `stop_requested`. Neither channel carries messages.
fn run_thread(
    to_caller: &mpsc::Sender<io::Result<Handle>>,
    all_keep_alives: &watch::Sender<()>,
    stop_requested: oneshot::Receiver<!>,
) {
    // The thread builds its own runtime. If the caller built it and the spawn failed, the
    // runtime would be dropped in async code, which panics.
    //
    // By default, a busy runtime polls a task that another thread has woken only once in 31 ticks.
    // A node's driver could then wait for seconds behind the tasks of a burst.
    let runtime = match Builder::new_current_thread().global_queue_interval(2).enable_all().build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            to_caller.send(Err(error)).ok();
            return;
        }
    };
    to_caller.send(Ok(runtime.handle().clone())).ok();

    runtime.block_on(async {
        tokio::select! {
            () = all_keep_alives.closed() => {}
            _ = stop_requested => {}
        }
    });

    // Dropping the runtime instead would wait for blocking DNS lookups.
    runtime.shutdown_background();
}

/// Lives in a task of the parent runtime, which drops it on shutdown.
struct StopOnDrop {
    stop: Option<oneshot::Sender<!>>,
    /// Disconnects once the thread has dropped its tasks.
    from_thread: mpsc::Receiver<io::Result<Handle>>,
}

impl StopOnDrop {
    async fn until_stopped(mut self) {
        if let Some(stop) = &mut self.stop {
            stop.closed().await;
        }
        self.stop = None;
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        if let Some(stop) = self.stop.take() {
            drop(stop);
            // No lock may be granted after the parent's shutdown has returned, because it would never be renewed.
            self.from_thread.recv_timeout(STOP_TIMEOUT).ok();
        }
    }
}
