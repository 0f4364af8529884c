//! The wait queue of a lock: one entry with the waiters' IDs in arrival order.
//!
//! It has its own key, so that waiters cannot make a renewal conflict. Each hand-off rewrites it,
//! so the writes of a slower client can conflict forever. That client then leaves its ID in a second
//! entry, the *requests*, and the next waiter adds it to the queue.
//!
//! A reader's ID ends in `+`. While readers have the lock, one waiting writer per second appends a new
//! `.<stamp>` to its ID. Readers pass the writers if none of their entries changes. A reader that comes
//! or gives up must not hide that from the next one, so its write shortens the TTL by the queue's age.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use super::calls::{TRIES, Timed, too_many_conflicts};
use crate::{
    backend::store::{Entry, Stored, key::join_key},
    types::{NodeFailure, OwnerId},
};

/// The TTL of a queue and of a released lock.
const LINGER: Duration = Duration::from_mins(1);
/// A waiter rewrites a queue of this age.
pub(super) const REFRESH_AFTER: Duration = Duration::from_secs(30);
/// How often waiting writers rewrite the queue while readers have the lock.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);
/// Readers ignore the writers if none of their entries has changed for this long.
pub(super) const WRITER_TIMEOUT: Duration = Duration::from_secs(4);
const READER_MARK: char = '+';
const STAMP_MARK: char = '.';
/// The TTL of the second entry.
const REQUEST_TTL: Duration = Duration::from_secs(2);
/// Later waiters are not queued, and count all of these as ahead.
pub(super) const MAX_QUEUED: usize = 100;

#[derive(Default)]
pub(super) struct Queue {
    pub(super) version: Option<u64>,
    ids: String,
    /// A lower bound on the time since the last write that reset the age.
    pub(super) age: Duration,
}

/// What a write does to the queue's age.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    Reset,
    Keep,
}

impl Age {
    /// The effect of a write with which the waiter `id` joins the queue or gives up.
    pub(super) fn after_write_of(id: &str) -> Self {
        if id.ends_with(READER_MARK) { Self::Keep } else { Self::Reset }
    }
}

/// Returns an entry without a holder.
pub(super) fn unheld(data: String) -> Entry {
    Entry::new(None, LINGER, data)
}

/// Returns a waiter's ID, which does not reveal its whole owner ID.
pub(super) fn writer_id(owner: OwnerId) -> String {
    format!("{:016x}", owner.bits() & u128::from(u64::MAX))
}

pub(super) fn reader_id(owner: OwnerId) -> String {
    format!("{}{READER_MARK}", writer_id(owner))
}

impl Queue {
    pub(super) async fn read(store: &Timed, key: &str) -> Result<Self, NodeFailure> {
        Ok(store.get(key).await?.map_or_default(Self::parse))
    }

    pub(super) fn parse(stored: Stored) -> Self {
        let version = Some(stored.version);
        let age = LINGER.saturating_sub(stored.remaining());
        let ids = if stored.remaining().is_zero() { String::new() } else { stored.entry.data };
        Self { version, ids, age }
    }

    /// Returns the IDs with their stamps.
    fn entries(&self) -> impl Iterator<Item = &str> {
        self.ids.split_ascii_whitespace()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        self.entries().map(id_of)
    }

    /// Returns a number that changes when a writer comes, goes or renews its stamp.
    pub(super) fn writers_digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for writer in self.entries().filter(|entry| !entry.ends_with(READER_MARK)) {
            writer.hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Rewrites a queue that has waiters, which resets its age.
    pub(super) async fn touch(store: &Timed, key: &str) -> Result<(), NodeFailure> {
        let queue = Self::read(store, key).await?;
        let entries: Vec<&str> = queue.entries().collect();
        // After a conflict, another client has rewritten it.
        if !entries.is_empty() {
            queue.replace(store, key, &entries, Age::Reset).await?;
        }
        Ok(())
    }

    /// Returns the earlier waiters for which `id` must wait. For a reader, those are only the writers.
    pub(super) fn ahead_of<'a>(&'a self, id: &'a str) -> impl Iterator<Item = &'a str> {
        let earlier = self.ids().take_while(move |other| *other != id);
        earlier.filter(move |other| !(id.ends_with(READER_MARK) && other.ends_with(READER_MARK)))
    }

    /// Adds a waiter to this version of the queue, or refreshes it. Returns `false` on a conflict.
    ///
    /// `is_starved` means that the waiter's writes keep conflicting. After another conflict, it
    /// leaves its ID in the second entry, as a request to be added. `must_refresh` renews its stamp.
    pub(super) async fn join(
        &self,
        store: &Timed,
        key: &str,
        id: &str,
        is_starved: bool,
        must_refresh: bool,
    ) -> Result<bool, NodeFailure> {
        let stamped = format!("{id}{STAMP_MARK}{}", self.version.unwrap_or_default());
        let restamp =
            |entry| if must_refresh && id_of(entry) == id { stamped.as_str() } else { entry };
        let mut ids: Vec<&str> = self.entries().map(restamp).collect();
        // If the waiter is already queued or the queue is full, a write is only needed to keep an
        // old queue from expiring. A waiter that does not fit waits without a place.
        let needs_write = must_refresh || self.age >= REFRESH_AFTER || can_add(&ids, id);
        if !needs_write {
            return Ok(true);
        }

        // Starved waiters that have requested a place go ahead of this one. The requests have the
        // same format as a queue, and are not read from a store in this process.
        let requests_key = join_key(key);
        let requests = if store.calls.is_in_process() {
            Self::default()
        } else {
            Self::read(store, &requests_key).await?
        };
        for added in requests.ids().chain([id]) {
            if can_add(&ids, added) {
                ids.push(added);
            }
        }
        let is_queued = self.replace(store, key, &ids, Age::after_write_of(id)).await?;

        // Update the requests. A successful write has served them, so none remain. After a
        // conflict, they all remain, and a starved waiter adds its own.
        let mut requested = if is_queued { Vec::new() } else { requests.ids().collect() };
        if is_starved && !is_queued && can_add(&requested, id) {
            requested.push(id);
        }
        let has_changed = requested.len() != requests.ids().count();
        if has_changed {
            let entry = Entry::new(None, REQUEST_TTL, requested.join(" "));
            store.put(&requests_key, requests.version, &entry).await?;
        }
        Ok(is_queued)
    }

    /// Replaces this version of the queue. Returns `false` on a conflict.
    async fn replace(
        &self,
        store: &Timed,
        key: &str,
        ids: &[&str],
        age: Age,
    ) -> Result<bool, NodeFailure> {
        let kept_age = if age == Age::Keep { self.age.min(WRITER_TIMEOUT) } else { Duration::ZERO };
        let entry = Entry::new(None, LINGER.saturating_sub(kept_age), ids.join(" "));
        match self.version {
            Some(version) if ids.is_empty() && store.calls.is_in_process() => {
                store.delete(key, version).await
            }
            version => Ok(store.put(key, version, &entry).await?.is_some()),
        }
    }

    /// Removes waiters from this version of the queue or, after a conflict, from a later one.
    pub(super) async fn remove(
        &self,
        store: &Timed,
        key: &str,
        removed: &[&str],
        age: Age,
    ) -> Result<(), NodeFailure> {
        let mut latest = None;
        for _ in 0..TRIES {
            let queue = latest.as_ref().unwrap_or(self);
            let rest: Vec<&str> =
                queue.entries().filter(|entry| !removed.contains(&id_of(entry))).collect();
            let is_unchanged = rest.len() == queue.ids().count();
            if is_unchanged || queue.replace(store, key, &rest, age).await? {
                return Ok(());
            }
            latest = Some(Self::read(store, key).await?);
        }
        Err(too_many_conflicts())
    }
}

/// Whether the list lacks `id` and has room for it.
fn can_add(ids: &[&str], id: &str) -> bool {
    !ids.iter().any(|entry| id_of(entry) == id) && ids.len() < MAX_QUEUED
}

fn id_of(entry: &str) -> &str {
    entry.split_once(STAMP_MARK).map_or(entry, |(id, _)| id)
}
