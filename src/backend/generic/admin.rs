//! Inspects and frees locks, and checks the store's configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, future::join_all, stream};

use super::{
    calls::{Class, SCAN_TIMEOUT, TRIES, too_many_conflicts},
    claim::vacate,
    holder::{self, describe, owner_of},
    monitor::{unix_ms, write_scratch},
    queue::Queue,
    session::Session,
};
use crate::{
    backend::{
        interface::{Occupancy, RecordKind},
        store::{Entry, Health, StoreError, Stored},
    },
    types::{Answer, Diagnosis, Holder, NodeFailure, Outcome, REVOKED, holder::age_of, millis},
};

/// A semaphore with more slots is read with one listing.
const MAX_SINGLE_READS: usize = 8;

/// Whether a read of a holder also reads the wait queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Waiters {
    Count,
    Skip,
}

impl Session {
    pub(super) async fn holder(
        &self,
        name: &str,
        waiters: Waiters,
    ) -> Result<Option<Holder>, NodeFailure> {
        let key = self.keys.of(RecordKind::Lock, name);
        let queue_key = self.keys.queue(name);
        self.claims.after_releases(&key).await;
        let read = self.run(Class::Acquire, |store| async move {
            let Some(lock) = store.get(&key).await? else { return Ok(None) };
            let Some(mut holder) = describe(&lock) else { return Ok(None) };
            if waiters == Waiters::Count {
                holder.waiters = Some(Queue::read(&store, &queue_key).await?.ids().count());
            }
            Ok(Some((holder, owner_of(&lock))))
        });

        let Some((holder, owner)) = read.await? else { return Ok(None) };
        let requested_ago = owner.and_then(|owner| age_of(owner, self.now_ms()));
        Ok(Some(Holder { requested_ago, ..holder }))
    }

    pub(super) async fn holders(
        &self,
        names: &[String],
        waiters: Waiters,
    ) -> Result<Vec<Option<Holder>>, NodeFailure> {
        let read = |index: usize| async move {
            self.holder(names.get(index).map_or("", String::as_str), waiters).await
        };
        let reads = stream::iter(0..names.len()).map(read);
        reads.buffered(self.calls.profile.concurrency).try_collect().await
    }

    /// Reads the slots `<name>#1`, `<name>#2` and so on.
    pub(super) async fn occupancy(&self, names: &[String]) -> Result<Vec<Occupancy>, NodeFailure> {
        let Some(prefix) = listing_prefix(names) else {
            let holders = self.holders(names, Waiters::Skip).await?;
            return Ok(holders.iter().map(|holder| Occupancy::of(holder.is_some())).collect());
        };

        let keys: Vec<_> = names.iter().map(|name| self.keys.of(RecordKind::Lock, name)).collect();
        join_all(keys.iter().map(|key| self.claims.after_releases(key))).await;
        let locks = self.entries(RecordKind::Lock, prefix, self.calls.timeout).await?;
        let is_held = |name: &String| locks.get(name).and_then(describe).is_some();
        Ok(names.iter().map(is_held).map(Occupancy::of).collect())
    }

    pub(super) async fn list(
        &self,
        kind: RecordKind,
        prefix: &str,
    ) -> Result<BTreeSet<String>, NodeFailure> {
        let mut entries = self.entries(kind, prefix, SCAN_TIMEOUT).await?;
        entries.retain(|_, stored| {
            if kind == RecordKind::Lock {
                describe(stored).is_some()
            } else {
                self.parse_record(kind, stored).is_some()
            }
        });
        Ok(entries.into_keys().collect())
    }

    /// Returns the entries by name.
    pub(super) async fn entries(
        &self,
        kind: RecordKind,
        prefix: &str,
        limit: Duration,
    ) -> Result<BTreeMap<String, Stored>, NodeFailure> {
        let directory = self.keys.of(kind, "");
        let start = self.keys.of(kind, prefix);
        let store = self.calls.timed(limit);
        let entries = self.run(Class::Acquire, |_| async move { store.list(&start).await }).await?;

        let by_name = |(key, stored): (String, Stored)| {
            Some((key.strip_prefix(&directory)?.to_owned(), stored))
        };
        Ok(entries.into_iter().filter_map(by_name).collect())
    }

    /// Rewrites the lock with another holder, for at least the time that it has left.
    pub(super) async fn revoke(&self, name: &str, holder: &Holder) -> Outcome {
        let key = self.keys.of(RecordKind::Lock, name);
        let expected = holder.owner.clone();
        let revoked = holder::format(REVOKED, holder.revoked_owner(), 0);
        self.run(Class::Holder, |store| async move {
            for _ in 0..TRIES {
                let Some(lock) = store.get(&key).await? else { return Ok(Answer::Missing) };
                match describe(&lock) {
                    Some(current) if current.owner == expected => {}
                    Some(current) if current.owner == revoked => return Ok(Answer::Done),
                    Some(_) | None => return Ok(Answer::Missing),
                }

                // A TTL above the holder's would lengthen later quarantines.
                let rounded_up = Duration::from_millis(millis(lock.remaining()).saturating_add(1));
                let entry = Entry::new(Some(revoked.clone()), rounded_up.min(lock.entry.ttl), "");
                if store.put(&key, Some(lock.version), &entry).await?.is_some() {
                    return Ok(Answer::Done);
                }
            }
            Err(too_many_conflicts())
        })
        .await
    }

    pub(super) async fn force_release(&self, name: &str, holder: &Holder) -> Outcome {
        let key = self.keys.of(RecordKind::Lock, name);
        let queue_key = self.keys.queue(name);
        let holder = Some(holder.owner.clone());
        self.run(Class::Holder, |store| async move {
            for _ in 0..TRIES {
                let lock = store.get(&key).await?.filter(|lock| lock.entry.holder == holder);
                let Some(lock) = lock else { return Ok(Answer::Missing) };
                if vacate(&store, &key, &queue_key, Some(lock.version)).await? {
                    return Ok(Answer::Done);
                }
            }
            Err(too_many_conflicts())
        })
        .await
    }

    pub(super) async fn diagnose(&self) -> Diagnosis {
        let calls = Arc::clone(&self.calls);
        let probe = self.probe.clone();
        let after = self.connect_timeout.max(calls.timeout);
        let probe =
            async move { calls.probe(&probe, after).await.ok_or(NodeFailure::Timeout { after }) };

        let address = self.calls.profile.name.clone();
        match self.calls.run(Class::Holder, after, probe).await {
            Ok(Ok(health)) => Diagnosis {
                address,
                clock_offset: self.clock_offset(&health),
                version: health.version,
                problems: Vec::from_iter(self.write_problem().await),
                warnings: health.warnings,
                ..Diagnosis::default()
            },
            Ok(Err(error)) => diagnose_error(address, &error),
            Err(failure) => Diagnosis::unreachable(address, &failure),
        }
    }

    fn clock_offset(&self, health: &Health) -> Option<Duration> {
        let server_ms = unix_ms(health)?;
        Some(Duration::from_millis(server_ms.abs_diff(self.calls.clock.unix_ms())))
    }

    /// Tries a scratch write, and describes its failure.
    async fn write_problem(&self) -> Option<String> {
        if self.probe.is_read_only {
            return None;
        }

        let key = self.keys.scratch(self.claims.random.bits());
        let store = self.calls.timed(self.calls.timeout);
        let write = async move { Ok(write_scratch(&store, &key).await) };
        let why = match self.calls.run(Class::Holder, self.calls.timeout, write).await {
            Ok(Ok(())) => return None,
            Ok(Err(why)) => why,
            Err(failure) => failure.to_string(),
        };
        Some(format!("{}: {why}", NodeFailure::UNWRITABLE))
    }
}

/// Returns the `<name>#` of a semaphore's slots, if there are enough of them for a listing.
fn listing_prefix(slots: &[String]) -> Option<&str> {
    if slots.len() <= MAX_SINGLE_READS {
        return None;
    }
    slots.first()?.strip_suffix('1')
}

fn diagnose_error(address: String, error: &StoreError) -> Diagnosis {
    let problem = match error {
        StoreError::Unavailable(cause) => return Diagnosis::unreachable(address, cause),
        StoreError::Quarantined(_) => {
            format!("{error}; wait, or see docs/backends/mysql.md to end a long quarantine")
        }
        StoreError::Throttled(cause, _) => format!(
            "limits the requests of this client ({cause}): raise the limit, or reduce the load"
        ),
        StoreError::Rejected(_) | StoreError::Unwritable(_) => error.to_string(),
    };
    Diagnosis { address, problems: vec![problem], ..Diagnosis::default() }
}
