//! Records a job's completion before its lock is released.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::sleep;

use crate::{
    backend::interface::{Lease, NewRecord},
    client::{guard::LockGuard, locker::Locker},
    runtime::{Clock, Moment},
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

/// A completion record that has yet to be written.
struct Completion {
    key: String,
    retention: Retention,
    /// When the job finished.
    finished: Moment,
    /// The time from the job's first attempt until `finished`.
    elapsed: Duration,
}

impl Locker {
    /// Writes a completion record, then releases the lock. Once polled, both steps continue even if
    /// the future is dropped.
    ///
    /// The completion record is stored under `key`, and keeps other callers from repeating the job.
    /// Its TTL follows from `retention` and from `elapsed`, the time since the job's first attempt.
    /// `extra_record`, such as the job's history, is written concurrently under the lock's name, and
    /// a failure to write it is ignored.
    ///
    /// An error means that the job may run twice: its completion record is unconfirmed, or the lock
    /// was lost.
    pub(super) async fn complete(
        &self,
        guard: LockGuard,
        key: String,
        retention: Retention,
        elapsed: Duration,
        extra_record: Option<NewRecord>,
    ) -> Result<(), Unconfirmed> {
        let clock = self.clock;
        let completion = Completion { key, retention, finished: clock.now(), elapsed };
        // Retries need a time limit, because a full server may keep renewing the lock but reject
        // the record.
        let ttl = self.default_params().map_or_default(|params| params.ttl);
        let retry_for = guard.remaining().max(ttl);

        let task = async move {
            let lease = guard.lease();
            let write_completion = completion.write(&*lease, clock, retry_for);
            let write_extra = extra_record.as_ref().map(|record| lease.write(lease.name(), record));
            let (completion_written, _) =
                tokio::join!(write_completion, OptionFuture::from(write_extra));

            // Release the lock even if the write has failed.
            let released = guard.release().await;
            completion_written.map_err(Unconfirmed::Record)?;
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

impl Completion {
    /// Writes the record. Retries while the lock is valid, until about `retry_for` after the job finished.
    async fn write(
        &self,
        lease: &dyn Lease,
        clock: Clock,
        retry_for: Duration,
    ) -> Result<(), NodeReports> {
        loop {
            let since_finish = clock.now().since(self.finished);
            let elapsed = self.elapsed.saturating_add(since_finish);
            let record = NewRecord::Completion { retention: self.retention, elapsed };

            match lease.write(&self.key, &record).await {
                Err(_) if lease.remaining() > RETRY_DELAY && since_finish < retry_for => {
                    sleep(retry_delay(since_finish, lease.remaining())).await;
                }
                result => return result,
            }
        }
    }
}

/// Grows with the age of the failure, to spare the server, and shrinks again before the lock expires.
fn retry_delay(failing_for: Duration, remaining: Duration) -> Duration {
    failing_for.min(remaining).div_f64(4.0).clamp(RETRY_DELAY, MAX_RETRY_DELAY)
}
