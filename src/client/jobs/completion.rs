//! Records a job's completion before its lock is released.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::sleep;

use crate::{
    backend::interface::NewRecord,
    client::{guard::LockGuard, locker::Locker},
    types::{NodeReports, ReleaseError, Retention},
};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The longest pause between two writes of a record. It leaves a shutdown time for several.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a job that succeeded may run twice.
pub(in crate::client) enum Unconfirmed {
    Record(NodeReports),
    Ownership(ReleaseError),
}

impl Locker {
    /// Writes a completion record, then releases the lock. Once polled, both steps continue even if
    /// the future is dropped.
    ///
    /// `elapsed` is the time since the job's first attempt. `outcome` is a second record to write
    /// under the lock's name. A failure to write it is ignored.
    pub(super) async fn complete(
        &self,
        guard: LockGuard,
        key: String,
        retention: Retention,
        elapsed: Duration,
        outcome: Option<NewRecord>,
    ) -> Result<(), Unconfirmed> {
        let clock = self.clock;
        let finished = clock.now();
        // A failed write is retried while the lock is valid. The retries also need a time limit,
        // because a full server may keep renewing the lock but reject the record.
        let ttl = self.default_params().map_or(Duration::ZERO, |params| params.ttl);
        let limit = guard.remaining().max(ttl);

        let task = async move {
            let lease = guard.lease();
            let completion = async {
                loop {
                    // `delay` is how late this write is: the time since the job finished.
                    let delay = clock.now().since(finished);
                    let record =
                        NewRecord::Completion { retention, elapsed: elapsed.saturating_add(delay) };
                    match lease.write(&key, &record).await {
                        Err(_) if lease.remaining() > RETRY_DELAY && delay < limit => {
                            sleep(retry_delay(delay, lease.remaining())).await;
                        }
                        result => break result,
                    }
                }
            };
            let outcome = outcome.as_ref().map(|record| lease.write(lease.name(), record));
            let (written, _) = tokio::join!(completion, OptionFuture::from(outcome));

            let released = guard.release().await;
            written.map_err(Unconfirmed::Record)?;
            match released {
                Err(error) if error.is_lost() => Err(Unconfirmed::Ownership(error)),
                // Any other failure of the release leaves the job completed and recorded.
                Ok(()) | Err(_) => Ok(()),
            }
        };

        match self.background.spawn(task).await {
            Ok(result) => result,
            // The client has stopped.
            Err(_) => Err(Unconfirmed::Record(NodeReports::new(Vec::new()))),
        }
    }
}

/// Grows with the age of the failure, to spare the server, and shrinks again before the lock expires.
fn retry_delay(failing_for: Duration, remaining: Duration) -> Duration {
    failing_for.min(remaining).div_f64(4.0).clamp(RETRY_DELAY, MAX_RETRY_DELAY)
}
