//! The writes of one acquisition to its lock, from the first attempt to the release.
//!
//! A *claim* is the state of those writes. Each write is a compare-and-swap on an expected version,
//! where `None` expects no entry (an *insertion*). The claim's *stake* is the version that its
//! release must overwrite.
//!
//! Invariants:
//!
//! 1. One operation at a time uses a claim, so each one knows the outcome of the earlier ones.
//! 2. If a write of the claim has applied or can still apply, [`Stake`] names a version at which a
//!    release either replaces that write or makes it conflict.
//! 3. A rewrite never ends the entry before a confirmed earlier write would have.
//!
//! After a conflict, a renewal continues if a read shows the same holder. A retried acquisition is
//! a new holder to the store, so that a quarantine refuses it.
//!
//! If an insertion has no reply and the lock was released long ago, the release rewrites that
//! entry, so that no sweep makes room for the insertion. An insertion that arrives after a crashed
//! holder's entry was swept blocks the lock for one TTL.

mod reader;

use std::{mem, sync::atomic::Ordering, time::Duration};

use super::{
    calls::{TRIES, Timed, too_many_conflicts},
    holder,
    queue::{self, Age, Queue, unheld},
    readers::Readers,
};
use crate::{
    backend::store::{Entry, Stored, key::join_key, lock_name},
    runtime::Moment,
    types::{Key, NodeFailure, OwnerId, millis},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stake {
    None,
    /// The version of the claim's entry, or the version that its unanswered write expects.
    At(Option<u64>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Initial,
    /// An attempt has found the claim's own unanswered write in the store.
    Rewriting,
    /// A release has been tried. Its write may have conflicted without a reply.
    Releasing,
}

/// A confirmed write.
#[derive(Clone, Copy)]
pub(super) struct Written {
    pub(super) version: u64,
    /// The time before the request was sent.
    pub(super) sent: Moment,
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Claim {
    pub(super) key: String,
    pub(super) queue_key: String,
    pub(super) owner: OwnerId,
    pub(super) is_reader: bool,
    pub(super) queue_id: String,
    /// Whether the wait queue may contain this claim.
    pub(super) is_queued: bool,
    /// Whether the claim may have requested that another waiter adds it to the queue.
    pub(super) has_request: bool,
    pub(super) phase: Phase,
    stake: Stake,
    /// The holder in the latest confirmed write.
    holder: Option<String>,
    /// The owner ID of the detached lock that may have replaced this claim's entry.
    successor: Option<OwnerId>,
    /// The store keeps the entry at least until then.
    promised: Moment,
    retries: u32,
    /// The stamp of the reader's latest write.
    stamp: u64,
    /// Whether the entry at the stake's version is known to have no other reader.
    is_alone: bool,
}

impl Claim {
    pub(super) fn new(key: String, queue_key: String, owner: OwnerId, is_reader: bool) -> Self {
        Self {
            key,
            queue_key,
            owner,
            is_reader,
            queue_id: if is_reader { queue::reader_id(owner) } else { queue::writer_id(owner) },
            is_queued: false,
            has_request: false,
            phase: Phase::Initial,
            stake: Stake::None,
            holder: None,
            successor: None,
            promised: Moment::default(),
            retries: 0,
            stamp: 0,
            is_alone: false,
        }
    }

    /// The name of the lock.
    pub(super) fn name(&self) -> &str {
        lock_name(&self.key).unwrap_or(&self.key)
    }

    pub(super) fn needs_release(&self) -> bool {
        self.stake != Stake::None || self.is_queued
    }

    pub(super) fn owns(&self, lock: &Stored) -> bool {
        if let Some(mut readers) = Readers::of(lock) {
            return readers.remove(self.owner).is_some();
        }
        let Some(owner) = holder::owner_of(lock) else { return false };
        owner == self.owner || Some(owner) == self.successor
    }

    /// Takes the lock or joins its readers, provided that its entry is still `lock`. Returns `None` on a conflict.
    pub(super) async fn take(
        &mut self,
        store: &Timed,
        lock: Option<&Stored>,
        identity: &str,
        ttl: Duration,
    ) -> Result<Option<Written>, NodeFailure> {
        let holder = holder::format(identity, self.owner, self.retries);
        let entry = if self.is_reader {
            self.joined_entry(store, lock, holder, ttl)
        } else {
            Some(Entry::new(Some(holder), ttl, ""))
        };
        let Some(entry) = entry else { return Ok(None) };
        let written = self.write(store, lock.map(|lock| lock.version), entry).await;

        // Once a write may have applied, the next one needs a new holder.
        if self.stake != Stake::None {
            self.retries = self.retries.wrapping_add(1);
        }
        if matches!(written, Ok(Some(_))) {
            store.calls.has_granted.store(true, Ordering::Relaxed);
        }
        written
    }

    /// Keeps the lock for at least `ttl`. Returns `None` if it is lost.
    pub(super) async fn renew(
        &mut self,
        store: &Timed,
        ttl: Duration,
    ) -> Result<Option<Written>, NodeFailure> {
        let Some(holder) = self.holder.clone() else { return Ok(None) };
        if self.is_reader {
            let key = Key::new(&self.key);
            return store.calls.in_reader_turn(key, Box::pin(self.renew_reader(store, ttl))).await;
        }

        // Invariant 3: an earlier extension may outlast this TTL.
        let promised = self.promised.since(store.calls.clock.now());
        let rounded_up = Duration::from_millis(millis(promised).saturating_add(1));
        let ttl = if promised > ttl { rounded_up } else { ttl };
        self.replace(store, &holder, ttl).await
    }

    /// Swaps the lock for a detached one. Returns `None` if it is lost.
    pub(super) async fn detach(
        &mut self,
        store: &Timed,
        identity: &str,
        successor: OwnerId,
        ttl: Duration,
    ) -> Result<Option<Written>, NodeFailure> {
        self.successor = Some(successor);
        let written = self.replace(store, &holder::format(identity, successor, 0), ttl).await;
        // A renewal that was already queued must not overwrite the detached lock.
        self.holder = None;
        written
    }

    /// Frees the lock, or swaps it for `undo`, and leaves the queue. Returns whether it wrote the lock.
    pub(super) async fn release(
        &mut self,
        store: &Timed,
        undo: Option<&Entry>,
    ) -> Result<bool, NodeFailure> {
        self.holder = None;
        let was_freed = self.free(store, undo).await?;
        self.stake = Stake::None;

        self.withdraw_request(store).await?;
        self.leave_queue(store).await?;
        Ok(was_freed)
    }

    async fn leave_queue(&mut self, store: &Timed) -> Result<(), NodeFailure> {
        if self.is_queued {
            let queue = Queue::read(store, &self.queue_key).await?;
            let age = Age::after_write_of(&self.queue_id);
            queue.remove(store, &self.queue_key, &[&self.queue_id], age).await?;
            self.is_queued = false;
        }
        Ok(())
    }

    pub(super) async fn withdraw_request(&mut self, store: &Timed) -> Result<(), NodeFailure> {
        if self.has_request {
            let key = join_key(&self.queue_key);
            let requests = Queue::read(store, &key).await?;
            requests.remove(store, &key, &[&self.queue_id], Age::Reset).await?;
            self.has_request = false;
        }
        Ok(())
    }

    /// Overwrites the lock with a released entry, or with `undo`, the detached lock to restore.
    /// This replaces the claim's entry, or makes its unanswered write conflict (invariant 2).
    ///
    /// Returns `false` if there was nothing to release.
    async fn free(&mut self, store: &Timed, undo: Option<&Entry>) -> Result<bool, NodeFailure> {
        let Stake::At(mut expected) = self.stake else { return Ok(false) };
        if self.is_reader {
            let key = Key::new(&self.key);
            return store
                .calls
                .in_reader_turn(key, Box::pin(self.free_reader(store, expected)))
                .await;
        }
        let is_repeated = self.phase == Phase::Releasing;
        self.phase = Phase::Releasing;

        // If an earlier release has failed, `expected` may be outdated. Only a read corrects it, and
        // a write that times out returns before that read. So the first try is spent on a read.
        if is_repeated {
            match self.remaining_stake(store.get(&self.key).await?.as_ref(), expected) {
                Stake::At(version) => expected = version,
                Stake::None => return Ok(false),
            }
        }

        let tries = if is_repeated { TRIES - 1 } else { TRIES };
        for _ in 0..tries {
            let is_freed = match undo {
                Some(undo) => store.put(&self.key, expected, undo).await?.is_some(),
                None => vacate(store, &self.key, &self.queue_key, expected).await?,
            };
            if is_freed {
                return Ok(true);
            }

            // The write conflicted. Read the lock to find out which version, if any, must still be
            // overwritten.
            match self.remaining_stake(store.get(&self.key).await?.as_ref(), expected) {
                Stake::At(version) => expected = version,
                Stake::None => return Ok(false),
            }
        }
        Err(too_many_conflicts())
    }

    /// Returns the version that a release must still overwrite, after it has read the lock as `found`.
    fn remaining_stake(&self, found: Option<&Stored>, expected: Option<u64>) -> Stake {
        let has_unanswered_insertion = self.stake == Stake::At(None);
        match found {
            Some(lock) if Some(lock.version) == expected => Stake::At(expected),
            Some(lock) if self.owns(lock) => Stake::At(Some(lock.version)),
            // A sweep may soon delete this old, released entry, and a delayed insertion could then
            // apply. Rewriting the entry postpones that.
            Some(lock) if has_unanswered_insertion && is_stale(lock) => {
                Stake::At(Some(lock.version))
            }
            // Create the key, so that a delayed insertion conflicts.
            None if has_unanswered_insertion => Stake::At(None),
            Some(_) | None => Stake::None,
        }
    }

    /// Replaces the entry while it has this claim's holder.
    async fn replace(
        &mut self,
        store: &Timed,
        holder: &str,
        ttl: Duration,
    ) -> Result<Option<Written>, NodeFailure> {
        let Stake::At(mut expected) = self.stake else { return Ok(None) };
        let Some(current) = self.holder.clone() else { return Ok(None) };

        for _ in 0..TRIES {
            let entry = Entry::new(Some(holder.to_owned()), ttl, "");
            if let Some(written) = self.write(store, expected, entry).await? {
                return Ok(Some(written));
            }

            // An earlier renewal may have applied without a reply.
            match store.get(&self.key).await? {
                Some(lock) if lock.entry.holder.as_ref() == Some(&current) => {
                    expected = Some(lock.version);
                }
                Some(_) | None => return Ok(None),
            }
        }
        Err(too_many_conflicts())
    }

    /// Writes the lock once, if it has the `expected` version. Returns `None` on a conflict.
    ///
    /// Keeps `stake` at the version that a release must overwrite.
    async fn write(
        &mut self,
        store: &Timed,
        expected: Option<u64>,
        entry: Entry,
    ) -> Result<Option<Written>, NodeFailure> {
        // Invariant 2: the stake comes first, because the write can apply without a reply.
        let previous_stake = mem::replace(&mut self.stake, Stake::At(expected));
        self.is_alone = false;
        let sent = store.calls.clock.now();
        let reply = match expected {
            // `self.holder` is set by a confirmed write, so this one rewrites a held lock. A store
            // may give such writes priority.
            Some(version) if self.holder.is_some() => {
                store.put_renewal(&self.key, version, &entry).await
            }
            Some(_) | None => store.put(&self.key, expected, &entry).await,
        };

        match &reply {
            Ok(Some(version)) => {
                self.stake = Stake::At(Some(*version));
                self.is_alone = entry.data.lines().count() <= 1;
                self.holder = entry.holder;
                // The store keeps the entry at least until then (invariant 3).
                self.promised = sent.plus(entry.ttl);
            }
            // The outcome is unknown, so the stake stays at `expected`.
            Err(failure) if failure.may_have_run() => {}
            // The write has had no effect.
            Ok(None) | Err(_) => self.stake = previous_stake,
        }
        Ok(reply?.map(|version| Written { version, sent }))
    }
}

/// Whether a lock was released long ago. An expired lock may still be valid after a failover.
fn is_stale(lock: &Stored) -> bool {
    lock.entry.holder.is_none() && lock.age >= queue::REFRESH_AFTER
}

/// Frees a lock at the `expected` version. Returns `false` on a conflict.
pub(super) async fn vacate(
    store: &Timed,
    key: &str,
    queue_key: &str,
    expected: Option<u64>,
) -> Result<bool, NodeFailure> {
    // Within a process, no write arrives late, so only the turns of waiters need a released entry.
    let may_delete = store.calls.is_in_process();
    if let Some(version) = expected
        && may_delete
        && Queue::read(store, queue_key).await?.ids().next().is_none()
    {
        return store.delete(key, version).await;
    }
    Ok(store.put(key, expected, &unheld(String::new())).await?.is_some())
}
