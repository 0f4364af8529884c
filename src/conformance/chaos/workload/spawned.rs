//! Work that was spawned under a lock, and is not dropped with the call.

use std::time::Duration;

use tokio::{sync::oneshot, time::sleep};
use tokio_util::sync::CancellationToken;

use super::super::history::{Event, Id};

/// The sender of [`Work::finished`].
pub(super) type ClosureEnd = oneshot::Sender<()>;

pub(super) struct Work {
    pub(super) hold: Id,
    pub(super) token: CancellationToken,
    /// Closes without a value if only the token can stop the work.
    pub(super) finished: oneshot::Receiver<()>,
}

impl Work {
    /// Calls `append` if the work outlives its guard.
    pub(super) async fn run(self, append: impl FnOnce(Event)) {
        if self.finished.await.is_err() {
            sleep(Duration::from_millis(10)).await;
            if !self.token.is_cancelled() {
                append(Event::Outlived { hold: self.hold });
            }
        }
    }
}
