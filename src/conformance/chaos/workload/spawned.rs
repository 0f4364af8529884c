//! Work that was spawned under a lock, and is not dropped with the call.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::{sync::oneshot, time::sleep};
use tokio_util::sync::CancellationToken;

use super::super::history::{Event, Id};

/// Closes when a closure that has lent its guard to another task returns or is dropped.
pub(super) type ClosureEnd = oneshot::Receiver<()>;

pub(super) struct Work {
    pub(super) hold: Id,
    pub(super) token: CancellationToken,
    /// Closes without a value if only the token can stop the work.
    pub(super) finished: oneshot::Receiver<()>,
    pub(super) lender: Option<ClosureEnd>,
}

impl Work {
    /// Calls `append` if the work outlives its guard.
    pub(super) async fn run(self, append: impl FnOnce(Event)) {
        if self.finished.await.is_err() {
            // The lender's task cancels the token, and can run much later on a busy machine.
            OptionFuture::from(self.lender).await;
            sleep(Duration::from_millis(10)).await;
            if !self.token.is_cancelled() {
                append(Event::Outlived { hold: self.hold });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ends a term a second before its lender runs, and returns whether the work is reported.
    async fn is_reported(lender_cancels: bool) -> bool {
        let token = CancellationToken::new();
        let (_, finished) = oneshot::channel();
        let (running, ended) = oneshot::channel();
        let work = Work { hold: (1, 1), token: token.clone(), finished, lender: Some(ended) };
        let lender = async {
            sleep(Duration::from_secs(1)).await;
            drop(running);
            if lender_cancels {
                token.cancel();
            }
        };

        let mut is_reported = false;
        tokio::join!(work.run(|_| is_reported = true), lender);
        is_reported
    }

    #[tokio::test(start_paused = true)]
    async fn token_of_a_lent_guard_is_checked_after_its_closure_has_ended() {
        assert!(!is_reported(true).await);
        assert!(is_reported(false).await);
    }
}
