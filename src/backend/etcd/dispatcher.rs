//! Runs all requests of a client in one task on its runtime.
//!
//! A busy tokio runtime polls tasks that other threads spawn or wake only once in 31 ticks. With one task per request,
//! a release would wait there for seconds behind a burst of acquisitions.

use futures::{StreamExt, future::BoxFuture, stream};
use tokio::{sync::mpsc, task::unconstrained};

use crate::runtime::spawn::Spawner;

/// The task ends once this handle is dropped and all requests have completed.
pub(super) struct Dispatcher(mpsc::UnboundedSender<BoxFuture<'static, ()>>);

impl Dispatcher {
    pub(super) fn start(spawner: &Spawner) -> Self {
        let (sender, mut receiver) = mpsc::unbounded_channel::<BoxFuture<'static, ()>>();
        let requests = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        // Requests would otherwise share one cooperative budget, and most polls in a burst would make no progress.
        spawner.spawn(requests.for_each_concurrent(None, unconstrained));
        Self(sender)
    }

    /// Runs `request` in the background, or drops it if the runtime has shut down.
    pub(super) fn submit(&self, request: impl Future<Output = ()> + Send + 'static) {
        self.0.send(Box::pin(request)).ok();
    }
}
