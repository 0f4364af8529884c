//! Runs all requests of a client in one task on its runtime.
//!
//! A busy tokio runtime polls tasks that other threads spawn or wake only once in 31 ticks. With one task per request,
//! a release would wait there for seconds behind a burst of acquisitions.

use futures::{StreamExt, future::BoxFuture, stream};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, unconstrained},
};

use crate::runtime::Spawner;

/// The task ends once this handle is dropped and all requests have completed.
pub(super) struct Dispatcher {
    sender: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
    task: JoinHandle<()>,
}

impl Dispatcher {
    pub(super) fn start(spawner: &Spawner) -> Self {
        let (sender, mut receiver) = mpsc::unbounded_channel::<BoxFuture<'static, ()>>();
        let requests = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        // Requests would otherwise share one cooperative budget, and most polls in a burst would make no progress.
        Self { sender, task: spawner.spawn(requests.for_each_concurrent(None, unconstrained)) }
    }

    /// Drops all current and future requests.
    pub(super) fn stop(&self) {
        self.task.abort();
    }

    /// Runs `request` in the background, or drops it if the runtime has shut down.
    pub(super) fn submit(&self, request: impl Future<Output = ()> + Send + 'static) {
        self.sender.send(Box::pin(request)).ok();
    }
}
