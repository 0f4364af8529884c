//! Job records.
//!
//! A store has no transactions across keys, so a holder reads the record, then checks its lock, and
//! then writes at the version that it read. A late write therefore conflicts with the record of any
//! later holder.

use std::{sync::Arc, time::Duration};

use super::{
    calls::{Class, TRIES, call_timeout, too_many_conflicts},
    holder::owner_of,
    lease::Lease,
    session::Session,
};
use crate::{
    backend::{
        interface::{NewRecord, RecordKind},
        loss::Expiring,
        store::{Entry, Stored},
    },
    types::{NodeFailure, Record, Retention, millis, record::superseded},
};

impl Session {
    pub(super) async fn read_record(
        &self,
        class: Class,
        kind: RecordKind,
        name: &str,
    ) -> Result<Option<Record>, NodeFailure> {
        let key = self.keys.of(kind, name);
        let stored = self.run(class, |store| async move { store.get(&key).await }).await?;
        Ok(stored.and_then(|stored| self.parse_record(kind, &stored)))
    }

    /// Returns the record unless it has expired.
    pub(super) fn parse_record(&self, kind: RecordKind, stored: &Stored) -> Option<Record> {
        let record = Record::parse(&stored.entry.data, stored.remaining());
        let deadline = if kind.is_state() { None } else { record.unix_ms };
        let remaining =
            remaining(record.remaining, self.calls.profile.age_error, deadline, self.now_ms());
        (!remaining.is_zero()).then_some(Record { remaining, ..record })
    }

    /// Stores a record for the job `name`, provided that `lease` still holds the job's lock.
    /// Returns `false` if the lock is lost.
    pub(super) async fn write_record(
        &self,
        lease: &Arc<Lease>,
        name: &str,
        record: &NewRecord,
    ) -> Result<bool, NodeFailure> {
        // A record that has already expired needs no write.
        let Some(entry) = self.record_entry(record) else { return Ok(true) };
        let key = self.keys.of(record.kind(), name);
        let store = self.calls.timed(call_timeout(&lease.params));
        let lease = Arc::clone(lease);
        let max_wait_for_slot = lease.remaining();

        let write = async move {
            for _ in 0..TRIES {
                // Read the record's version before checking the lock. If a later holder writes a
                // record after the check, the version changes and the `put` below conflicts.
                let expected = store.get(&key).await?.map(|stored| stored.version);

                let lock = store.get(&lease.claim.0.key).await?;
                let is_ours = lock.as_ref().and_then(owner_of) == Some(lease.claim.0.owner);
                if !is_ours || lease.remaining().is_zero() {
                    return Ok(false);
                }

                if store.put(&key, expected, &entry).await?.is_some() {
                    return Ok(true);
                }
            }
            Err(too_many_conflicts())
        };
        self.calls.run(Class::Holder, max_wait_for_slot, write).await
    }

    /// Returns `None` if the record has already expired.
    fn record_entry(&self, record: &NewRecord) -> Option<Entry> {
        let (mut data, ttl) = record.encode(self.identity.clone());
        // Rounded up, so that a record never expires early.
        let ttl_ms = millis(ttl?.saturating_add(Duration::from_nanos(999_999)));

        // Readers use the deadline where the store's ages are inexact; see `remaining`.
        let has_deadline = match record {
            NewRecord::History(_)
            | NewRecord::Completion { retention: Retention::After(_), .. } => false,
            NewRecord::Completion { .. } | NewRecord::Timer { .. } => true,
        };
        if has_deadline {
            data = format!("{data} {}", self.now_ms().saturating_add(ttl_ms));
        }
        Some(Entry::new(None, Duration::from_millis(ttl_ms), data))
    }

    /// Stores a pause or trigger, unless another one supersedes it.
    pub(super) async fn update_request(
        &self,
        kind: RecordKind,
        name: &str,
        record: &Record,
    ) -> Result<(), NodeFailure> {
        let key = self.keys.of(kind, name);
        let revision = record.revision;
        let entry = Entry::new(None, kind.state_ttl(), record.encode(&self.identity));
        self.run(Class::Holder, |store| async move {
            let stored = store.get(&key).await?;
            if stored.as_ref().is_some_and(|stored| supersedes(stored, &entry, revision)) {
                return Err(superseded());
            }

            let written = store.put(&key, stored.map(|stored| stored.version), &entry).await?;
            written.map(drop).ok_or_else(superseded)
        })
        .await
    }

    pub(super) async fn delete_completion(&self, name: &str) -> Result<bool, NodeFailure> {
        let key = self.keys.of(RecordKind::Completion, name);
        let deleted = self.run(Class::Holder, |store| async move {
            for _ in 0..TRIES {
                let Some(stored) = store.get(&key).await? else { return Ok(None) };
                if store.delete(&key, stored.version).await? {
                    return Ok(Some(stored));
                }
            }
            Err(too_many_conflicts())
        });
        let deleted = deleted.await?;
        Ok(deleted.and_then(|stored| self.parse_record(RecordKind::Completion, &stored)).is_some())
    }
}

/// Whether `stored` is a different, unexpired request with the same or a later revision.
fn supersedes(stored: &Stored, entry: &Entry, revision: u64) -> bool {
    let known = Record::parse(&stored.entry.data, stored.remaining());
    known.revision >= revision && !known.remaining.is_zero() && stored.entry != *entry
}

/// Returns a record's remaining lifetime. The store reports `at_most`, which can be `error` too long.
/// Within that margin, the deadline that its writer stored decides.
fn remaining(at_most: Duration, error: Duration, deadline: Option<u64>, now_ms: u64) -> Duration {
    let Some(deadline) = deadline else { return at_most };
    Duration::from_millis(deadline.saturating_sub(now_ms))
        .clamp(at_most.saturating_sub(error), at_most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_clocks_matter_only_within_the_age_error() {
        let seconds = |error: u64, deadline: Option<u64>| {
            remaining(Duration::from_secs(10), Duration::from_secs(error), deadline, 0).as_secs()
        };
        assert_eq!([seconds(0, Some(0)), seconds(0, Some(99_000)), seconds(3, None)], [10; 3]);
        assert_eq!([seconds(3, Some(8_000)), seconds(3, Some(0))], [8, 7]);
    }
}
