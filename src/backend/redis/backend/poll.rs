//! The periodic reads of many jobs or locks. Each batch is one script on each node.

use std::time::Duration;

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::timeout_at;

use super::holder::polled;
use crate::{
    backend::{
        batches::{ReadFailed, by_job, read_in_batches, state_keys},
        interface::{PolledLock, RecordKind, States},
        redis::{
            protocol::read_keys::{KeyRead, Values},
            quorum::Quorum,
            records::copies::{MAX_WAIT, proves_absence},
        },
    },
    runtime::due_after,
    types::{Key, Record},
};

/// A script blocks the server, which reads this many keys in a few milliseconds.
const BATCH_SIZE: usize = 750;

fn newest_record(copies: Values) -> Option<Record> {
    copies.into_iter().flatten().map(|(value, _)| Record::parse(&value, Duration::MAX)).max()
}

impl Quorum {
    pub(crate) async fn poll_jobs(&self, names: &[String], limit: Duration) -> Vec<Option<States>> {
        let keys = state_keys(names, |kind, name| self.registry.keys().key(kind, name));
        let read =
            |keys: &[Key]| self.read_keys(KeyRead { keys: keys.to_vec(), with_ttl: false }, limit);
        let copies = read_in_batches(&keys, BATCH_SIZE, read).await;
        by_job(copies.into_iter().map(|copies| copies.map(newest_record)))
    }

    pub(crate) async fn poll_locks(
        &self,
        names: &[String],
        limit: Duration,
    ) -> Vec<Option<PolledLock>> {
        let read =
            |names| self.read_keys(KeyRead { keys: self.lock_keys(names), with_ttl: true }, limit);
        let locks = read_in_batches(names, BATCH_SIZE, read).await;
        locks.into_iter().map(|replies| polled(self, replies.ok()?)).collect()
    }

    /// Saves a `PTTL` call for each lock. A key without a TTL therefore counts as a lock too.
    pub(crate) async fn poll_owners(
        &self,
        names: &[String],
        limit: Duration,
    ) -> Vec<Option<PolledLock>> {
        let read =
            |names| self.read_keys(KeyRead { keys: self.lock_keys(names), with_ttl: false }, limit);
        let owner = |mut replies: Values| {
            for (_, remaining) in replies.iter_mut().flatten() {
                *remaining = Duration::ZERO;
            }
            Some(PolledLock { remaining: None, ..polled(self, replies)? })
        };
        let locks = read_in_batches(names, BATCH_SIZE, read).await;
        locks.into_iter().map(|replies| owner(replies.ok()?)).collect()
    }

    fn lock_keys(&self, names: &[String]) -> Vec<Key> {
        names.iter().map(|name| self.registry.keys().key(RecordKind::Lock, name)).collect()
    }

    /// Reads the keys on all nodes, and returns the replies grouped by key. Fails without a quorum.
    ///
    /// Waits up to `limit` for all nodes. If the replies so far could miss a record that a quorum stores,
    /// because they are too few or their nodes may have lost data, the wait extends to `MAX_WAIT`.
    async fn read_keys(&self, read: KeyRead, limit: Duration) -> Result<Vec<Values>, ReadFailed> {
        let mut pending = FuturesUnordered::new();
        for (index, driver) in self.drivers.iter().enumerate() {
            pending.push(driver.read_keys(read.clone()).map(move |reply| (index, reply)));
        }

        let normal_end = due_after(limit);
        let extended_end = due_after(limit.max(MAX_WAIT));
        // A node that is admitted after this time may have lost records, so its reply does not prove their
        // absence.
        let since_ms = self.registry.server_unix_ms();
        let mut has_replied = vec![false; self.drivers.len()];
        let mut by_key = vec![Values::new(); read.keys.len()];
        loop {
            let may_miss_record =
                !proves_absence(&has_replied, &self.registry.admissions(), since_ms);
            let deadline = if may_miss_record { extended_end } else { normal_end };
            let Ok(Some((index, reply))) = timeout_at(deadline, pending.next()).await else {
                // The deadline has passed, or no read is pending.
                break;
            };
            // Skip a node whose driver dropped the request, or whose read failed.
            let Ok(Ok(values)) = reply else { continue };

            if let Some(has_replied) = has_replied.get_mut(index) {
                *has_replied = true;
            }
            for (replies, value) in by_key.iter_mut().zip(values) {
                replies.push(value);
            }
        }

        let replies = has_replied.into_iter().filter(|has_replied| *has_replied).count();
        if replies >= self.majority_size() { Ok(by_key) } else { Err(ReadFailed) }
    }
}
