//! Follows the holder of a lock by polling.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use tokio::time::timeout;

use crate::{
    backend::{
        interface::{Change, PolledLock, RecordKind},
        status::NodeState,
    },
    client::locker::{Locker, check_runtime},
    runtime::Moment,
    types::{AcquireError, Holder},
};

/// How soon a watcher that relies on notifications detects that the client's runtime has ended.
const MAX_SLEEP: Duration = Duration::from_secs(5);

impl Locker {
    /// Returns a stream of the lock's holders: first the current one, then each change.
    ///
    /// The stream reads the [`holder`](Self::holder) every 250 ms while it is polled, so it can miss
    /// brief holders. Use it to find a leader, not to decide whether to act as one. All streams of
    /// a client share their requests. [Readers](Self::run_shared) do not count as holders here.
    ///
    /// Nothing is yielded before the first successful read.
    /// `None` means that no holder is known. During an outage or quarantine, the stream yields `None` only
    /// once the lock of the last holder that it has seen may have expired. A stream that starts during a
    /// quarantine has seen none, so it can yield `None` until the holder has restored its lost keys.
    ///
    /// The stream keeps the client alive, and ends when the client
    /// is shut down. If the name is invalid, it logs a warning and ends.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// use futures::StreamExt;
    ///
    /// let mut leaders = locker.watch_holder("outbox-relay");
    /// while let Some(leader) = leaders.next().await {
    ///     match leader {
    ///         Some(leader) => println!("the leader is {}", leader.identity()),
    ///         None => println!("no leader"),
    ///     }
    /// #   break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch_holder(
        &self,
        name: &str,
    ) -> impl Stream<Item = Option<Holder>> + Send + Unpin + use<> {
        let watch = Watch {
            locker: self.for_lock(name),
            name: name.to_owned(),
            has_reported: false,
            reported_owner: None,
            reported_lock_expires: self.clock.now(),
            reread_at: self.clock.now(),
        };

        let changes = stream::unfold(watch, |mut watch: Watch| async move {
            match watch.next_change().await {
                Ok(holder) => Some((holder, watch)),
                Err(AcquireError::ShutDown) => None,
                Err(error) => {
                    tracing::warn!(lock = watch.name, %error, "cannot watch the lock's holder");
                    None
                }
            }
        });
        changes.fuse().boxed()
    }
}

struct Watch {
    locker: Locker,
    name: String,
    has_reported: bool,
    /// The acquisition that was reported last.
    reported_owner: Option<String>,
    /// When that acquisition ends unless it is renewed.
    reported_lock_expires: Moment,
    /// When to update that expiry, if the shared reads omit the remaining time.
    reread_at: Moment,
}

enum Reading {
    Changed(Option<Holder>),
    /// The holder is the same, or the read was inconclusive.
    Unchanged,
}

impl Watch {
    fn may_have_lost_keys(&self) -> bool {
        self.locker
            .nodes()
            .iter()
            .any(|node| matches!(node.state, NodeState::Joining | NodeState::Quarantined { .. }))
    }

    /// Waits after a failed read, but not beyond the time at which the stream must yield `None`.
    async fn back_off(&self) {
        let left = self.reported_lock_expires.since(self.locker.clock.now());
        self.locker
            .before_retry(if self.reported_owner.is_some() { left } else { Duration::MAX })
            .await;
    }

    fn record_expiry(&mut self, sent: Moment, remaining: Duration) {
        self.reported_lock_expires = sent.plus(remaining);
        self.reread_at = sent.plus(remaining.checked_div(2).unwrap_or_default());
    }

    /// Returns once the shared reads no longer confirm the holder that was reported last. The read
    /// that follows provides the details of a new holder, or the cause of a failure.
    async fn while_confirmed(&mut self) -> Result<(), AcquireError> {
        loop {
            let change = self.locker.backend.subscribe(&[RecordKind::Lock], &self.name).await;
            let (sent, polled) = self.locker.lock_poller.next(&self.name).await?;
            let Some(PolledLock { owner, remaining, .. }) = polled else { return Ok(()) };
            if !self.has_reported || owner != self.reported_owner {
                return Ok(());
            }

            match remaining {
                Some(left) => self.record_expiry(sent, left),
                None if sent >= self.reread_at => return Ok(()),
                None => {}
            }
            if let Some(change) = change {
                wait_for(&self.locker, change).await;
            }
        }
    }

    /// Returns the holder once it differs from the one that was reported last.
    async fn next_change(&mut self) -> Result<Option<Holder>, AcquireError> {
        check_runtime()?;
        if self.has_reported {
            self.while_confirmed().await?;
        }
        loop {
            match self.read().await? {
                Reading::Changed(holder) => return Ok(holder),
                Reading::Unchanged => self.while_confirmed().await?,
            }
        }
    }

    /// Reads the holder, and compares it with the one that was reported last.
    ///
    /// While that holder's lock may still be valid, an inconclusive read counts as `Unchanged`.
    /// Only an error that is not retryable is returned.
    async fn read(&mut self) -> Result<Reading, AcquireError> {
        let sent = self.locker.clock.now();
        let read = self.locker.writer(&self.name).await;

        let may_be_held = self.locker.clock.now() < self.reported_lock_expires;
        let holder = match read {
            // After nodes lose data, a held lock can read as free until its holder restores the
            // keys.
            Ok(None) if may_be_held && self.may_have_lost_keys() => return Ok(Reading::Unchanged),
            Ok(holder) => holder,
            Err(error) if !error.is_retryable() => return Err(error),
            // A failed read is no change if the last holder's lock may still be valid, or if no
            // holder was known.
            Err(_) if may_be_held || self.reported_owner.is_none() => {
                self.back_off().await;
                return Ok(Reading::Unchanged);
            }
            // The outage has outlasted the lock of the last holder, so report no holder.
            Err(_) => None,
        };

        // Update the expiry even if the holder is the same, because it may have renewed its lock.
        self.record_expiry(sent, holder.as_ref().map_or_default(Holder::remaining));
        Ok(self.report_if_changed(holder))
    }

    /// Returns `Changed` for the first reading and for a new owner, and records it as reported.
    fn report_if_changed(&mut self, holder: Option<Holder>) -> Reading {
        let owner = holder.as_ref().map(|holder| &holder.owner);
        if self.has_reported && owner == self.reported_owner.as_ref() {
            return Reading::Unchanged;
        }
        self.has_reported = true;
        self.reported_owner = owner.cloned();
        Reading::Changed(holder)
    }
}

async fn wait_for(locker: &Locker, change: Change) {
    timeout(locker.clock.max_sleep(MAX_SLEEP), locker.background.until_closing(change)).await.ok();
}
