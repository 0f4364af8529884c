//! Connection attempts that run in the background, so that they outlive the calls that start them.

use std::time::Duration;

use tokio::{
    runtime::Handle,
    sync::oneshot::{self, error::TryRecvError},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

use crate::runtime::{Mutex, Spawner};

/// Outlasts two unresponsive name servers.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Dropping this aborts the attempts.
pub(super) struct Attempts<T>(Mutex<Vec<Attempt<T>>>);

struct Attempt<T> {
    result: oneshot::Receiver<T>,
    _task: AbortOnDropHandle<()>,
}

impl<T: Send + 'static> Attempts<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// The number of attempts whose results have not been taken.
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }

    pub(super) fn start(&self, attempt: impl Future<Output = T> + Send + 'static) {
        let (sender, result) = oneshot::channel();
        let task = Spawner::new(Handle::current()).spawn(async move {
            if let Ok(output) = timeout(TIMEOUT, attempt).await {
                sender.send(output).ok();
            }
        });
        self.0.lock().push(Attempt { result, _task: AbortOnDropHandle::new(task) });
    }

    /// Removes the attempts that have ended, and returns the results of those that did not time out.
    pub(super) fn take_results(&self) -> Vec<T> {
        let mut results = Vec::new();
        self.0.lock().retain_mut(|attempt| match attempt.result.try_recv() {
            Ok(result) => {
                results.push(result);
                false
            }
            Err(TryRecvError::Closed) => false,
            Err(TryRecvError::Empty) => true,
        });
        results
    }

    pub(super) fn abort(&self) {
        self.0.lock().clear();
    }
}
