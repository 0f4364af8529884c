//! The writes of a reader's claim. Each one keeps the lock's other [readers](super::super::readers), so it
//! follows a read.

use std::time::Duration;

use super::{Claim, Phase, Stake, Written, vacate};
use crate::{
    backend::{
        generic::{
            calls::{TRIES, Timed, too_many_conflicts},
            queue::{self, Queue},
            readers::{Reader, Readers},
        },
        store::{Entry, Stored},
    },
    types::NodeFailure,
};

impl Claim {
    /// Returns the entry with which the reader `holder` takes or joins `lock`.
    pub(super) fn joined_entry(
        &mut self,
        store: &Timed,
        lock: Option<&Stored>,
        holder: String,
        ttl: Duration,
    ) -> Option<Entry> {
        let mut readers = lock.map_or_default(|lock| self.split(store, lock).0);
        readers.add(Reader { holder: holder.clone(), stamp: self.next_stamp(), remaining: ttl });
        readers.entry(Some(holder))
    }

    /// Keeps the reader for at least `ttl`, and stores its downgrade. Returns `None` if it is lost.
    pub(super) async fn renew_reader(
        &mut self,
        store: &Timed,
        ttl: Duration,
    ) -> Result<Option<Written>, NodeFailure> {
        for tries in 0..TRIES {
            if tries == TRIES / 2 {
                self.hold_off_readers(store).await?;
            }

            let Some(lock) = store.get(&self.key).await? else { return Ok(None) };
            let (mut readers, Some(own)) = self.split(store, &lock) else { return Ok(None) };
            if Readers::of(&lock).is_none() {
                // Before a downgrade, the waiting writers sent no heartbeats, so they would seem dead.
                Queue::touch(store, &self.queue_key).await.ok();
            }
            readers.add(Reader {
                stamp: self.next_stamp(),
                remaining: own.remaining.max(ttl),
                ..own
            });
            let Some(entry) = readers.entry(lock.entry.holder) else { return Ok(None) };

            if let Some(written) = self.write(store, Some(lock.version), entry).await? {
                // After a failure, the next renewal or the release tries again.
                self.leave_queue(store).await.ok();
                return Ok(Some(written));
            }
        }
        Err(too_many_conflicts())
    }

    /// Queues as a writer, because faster readers could come and go until this one has expired.
    async fn hold_off_readers(&mut self, store: &Timed) -> Result<(), NodeFailure> {
        self.leave_queue(store).await?;
        self.queue_id = queue::writer_id(self.owner);
        self.is_queued = true;

        let is_starved = false;
        let must_refresh = true;
        let queue = Queue::read(store, &self.queue_key).await?;
        queue.join(store, &self.queue_key, &self.queue_id, is_starved, must_refresh).await.map(drop)
    }

    /// Removes the reader, or makes its unanswered write conflict. The last reader frees the lock.
    ///
    /// Returns `false` if there was nothing to release.
    pub(super) async fn free_reader(
        &mut self,
        store: &Timed,
        expected: Option<u64>,
    ) -> Result<bool, NodeFailure> {
        let may_skip_read = self.is_alone && self.phase != Phase::Releasing;
        self.phase = Phase::Releasing;
        if may_skip_read && vacate(store, &self.key, &self.queue_key, expected).await? {
            return Ok(true);
        }

        for _ in 0..TRIES {
            let lock = store.get(&self.key).await?;
            let Stake::At(version) = self.remaining_stake(lock.as_ref(), expected) else {
                return Ok(false);
            };
            let others = lock.and_then(|lock| self.split(store, &lock).0.entry(lock.entry.holder));
            let is_freed = match others {
                Some(entry) => store.put(&self.key, version, &entry).await?.is_some(),
                None => vacate(store, &self.key, &self.queue_key, version).await?,
            };
            if is_freed {
                return Ok(true);
            }
        }
        Err(too_many_conflicts())
    }

    /// Returns the lock's other readers, and this one if it is present. It may still be stored as the writer.
    fn split(&self, store: &Timed, lock: &Stored) -> (Readers, Option<Reader>) {
        if let Some(mut readers) = store.calls.readers_of(lock) {
            let own = readers.remove(self.owner);
            return (readers, own);
        }

        let holder = lock.entry.holder.clone().filter(|_| self.owns(lock));
        let own = holder.map(|holder| Reader { holder, stamp: 0, remaining: lock.remaining() });
        (Readers::default(), own)
    }

    fn next_stamp(&mut self) -> u64 {
        self.stamp = self.stamp.saturating_add(1);
        self.stamp
    }
}
