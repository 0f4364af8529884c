//! Inspects and frees locks, and checks the store's configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, future::join_all, stream};

use super::{
    calls::{Class, SCAN_TIMEOUT, TRIES, state_after, too_many_conflicts},
    claim::vacate,
    holder,
    monitor::{cause_of, try_scratch, unix_ms},
    queue::Queue,
    readers::{Reader, Readers, holders_of},
    session::Session,
};
use crate::{
    backend::{
        interface::{HoldersByName, Occupancy, RecordKind},
        store::{Entry, Health, Profile, StoreError, Stored},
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
    /// Returns the lock's writer or readers.
    pub(super) async fn holders_of(
        &self,
        name: &str,
        waiters: Waiters,
    ) -> Result<Vec<Holder>, NodeFailure> {
        let key = self.keys.of(RecordKind::Lock, name);
        let queue_key = self.keys.queue(name);
        self.claims.after_releases(&key).await;
        let read = self.run(Class::Acquire, |store| async move {
            let holders = store.get(&key).await?.as_ref().map_or_default(holders_of);
            if waiters == Waiters::Skip || holders.is_empty() {
                return Ok((holders, None));
            }
            Ok((holders, Some(Queue::read(&store, &queue_key).await?.ids().count())))
        });

        let (holders, waiters) = read.await?;
        Ok(self.with_details(holders, waiters))
    }

    /// Adds each holder's age and the number of waiters, and sorts the holders by age.
    fn with_details(&self, mut holders: Vec<Holder>, waiters: Option<usize>) -> Vec<Holder> {
        for holder in &mut holders {
            let owner = holder::parse(&holder.owner).map(|(_, owner)| owner);
            holder.requested_ago = owner.and_then(|owner| age_of(owner, self.now_ms()));
            holder.waiters = waiters;
        }
        // An owner ID begins with its time, so the oldest reader comes first.
        holders.sort_by_key(|holder| holder::parse(&holder.owner).map(|(_, owner)| owner));
        holders
    }

    /// Lists the locks and their queues, with one call each.
    pub(super) async fn holders_with_prefix(
        &self,
        prefix: &str,
    ) -> Result<HoldersByName, NodeFailure> {
        let start = self.keys.of(RecordKind::Lock, prefix);
        self.claims.after_releases_from(&start, |key| key.starts_with(&start)).await;
        let locks = self.entries(RecordKind::Lock, prefix, SCAN_TIMEOUT).await?;

        let start = self.keys.queue(prefix);
        let store = self.calls.timed(SCAN_TIMEOUT);
        let queues = self.run(Class::Acquire, |_| async move { store.list(&start).await }).await?;
        let mut queues = BTreeMap::from_iter(queues);

        let mut listed = Vec::new();
        for (name, lock) in locks {
            let queue = queues.remove(&self.keys.queue(&name)).map_or_default(Queue::parse);
            listed.push((name, self.with_details(holders_of(&lock), Some(queue.ids().count()))));
        }
        Ok(listed)
    }

    pub(super) async fn holders(
        &self,
        names: &[String],
        waiters: Waiters,
    ) -> Result<Vec<Vec<Holder>>, NodeFailure> {
        let read = |index: usize| async move {
            self.holders_of(names.get(index).map_or_default(String::as_str), waiters).await
        };
        let reads = stream::iter(0..names.len()).map(read);
        reads.buffered(self.calls.profile.concurrency).try_collect().await
    }

    /// Reads the slots `<name>#1`, `<name>#2` and so on.
    pub(super) async fn occupancy(&self, names: &[String]) -> Result<Vec<Occupancy>, NodeFailure> {
        let Some(prefix) = listing_prefix(names) else {
            let holders = self.holders(names, Waiters::Skip).await?;
            return Ok(holders.iter().map(|holders| Occupancy::of(!holders.is_empty())).collect());
        };

        let keys: Vec<_> = names.iter().map(|name| self.keys.of(RecordKind::Lock, name)).collect();
        join_all(keys.iter().map(|key| self.claims.after_releases(key))).await;
        let locks = self.entries(RecordKind::Lock, prefix, self.calls.timeout).await?;
        let is_held =
            |name: &String| locks.get(name).is_some_and(|lock| !holders_of(lock).is_empty());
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
                !holders_of(stored).is_empty()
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

    /// Replaces the holder with a revoked one, for at least the time that it has left.
    pub(super) async fn revoke(&self, name: &str, holder: &Holder) -> Outcome {
        let key = self.keys.of(RecordKind::Lock, name);
        let expected = holder.owner.clone();
        let revoked = holder::format(REVOKED, holder.revoked_owner(), 0);
        self.run(Class::Holder, |store| async move {
            for _ in 0..TRIES {
                let Some(lock) = store.get(&key).await? else { return Ok(Answer::Missing) };
                let holders = holders_of(&lock);
                if holders.iter().any(|current| current.owner == revoked) {
                    return Ok(Answer::Done);
                }
                let is_held = holders.iter().any(|current| current.owner == expected);
                let entry = revoked_entry(&lock, &expected, &revoked).filter(|_| is_held);
                let Some(entry) = entry else { return Ok(Answer::Missing) };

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
        let expected = holder.owner.clone();
        self.run(Class::Holder, |store| async move {
            for _ in 0..TRIES {
                let Some(lock) = store.get(&key).await? else { return Ok(Answer::Missing) };
                let (was_held, others) = match Readers::of(&lock) {
                    Some(mut readers) => (
                        remove_reader(&mut readers, &expected).is_some(),
                        readers.entry(lock.entry.holder),
                    ),
                    None => (lock.entry.holder.as_ref() == Some(&expected), None),
                };
                if !was_held {
                    return Ok(Answer::Missing);
                }

                let is_freed = match others {
                    Some(entry) => store.put(&key, Some(lock.version), &entry).await?.is_some(),
                    None => vacate(&store, &key, &queue_key, Some(lock.version)).await?,
                };
                if is_freed {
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
            Ok(Err(error)) => diagnose_error(address, &error, &self.calls.profile),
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
        let write =
            async move { Ok(try_scratch(&store, &key).await.map_err(|error| cause_of(&error))) };
        let why = match self.calls.run(Class::Holder, self.calls.timeout, write).await {
            Ok(Ok(())) => return None,
            Ok(Err(why)) => why,
            Err(failure) => failure.to_string(),
        };
        Some(format!("{}: {why}", NodeFailure::UNWRITABLE))
    }
}

/// Returns the entry in which `revoked` replaces the holder `expected`.
fn revoked_entry(lock: &Stored, expected: &str, revoked: &str) -> Option<Entry> {
    if let Some(mut readers) = Readers::of(lock) {
        let reader = remove_reader(&mut readers, expected)?;
        readers.add(Reader { holder: revoked.to_owned(), ..reader });
        return readers.entry(lock.entry.holder.clone());
    }

    // A TTL above the holder's would lengthen later quarantines.
    let rounded_up = Duration::from_millis(millis(lock.remaining()).saturating_add(1));
    Some(Entry::new(Some(revoked.to_owned()), rounded_up.min(lock.entry.ttl), ""))
}

fn remove_reader(readers: &mut Readers, holder: &str) -> Option<Reader> {
    let (_, owner) = holder::parse(holder)?;
    readers.remove(owner)
}

/// Returns the `<name>#` of a semaphore's slots, if there are enough of them for a listing.
fn listing_prefix(slots: &[String]) -> Option<&str> {
    if slots.len() <= MAX_SINGLE_READS {
        return None;
    }
    slots.first()?.strip_suffix('1')
}

fn diagnose_error(address: String, error: &StoreError, profile: &Profile) -> Diagnosis {
    let problem = match error {
        StoreError::Unavailable(cause) => return Diagnosis::unreachable(address, cause),
        StoreError::Quarantined(_) => state_after(error, profile).to_string(),
        StoreError::Throttled(cause, _) => format!(
            "limits the requests of this client ({cause}): raise the limit, or reduce the load"
        ),
        StoreError::Rejected(_) | StoreError::Unwritable(_) => error.to_string(),
    };
    Diagnosis { address, problems: vec![problem], ..Diagnosis::default() }
}
