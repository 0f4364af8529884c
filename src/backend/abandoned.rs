//! The owner IDs of a client's failed attempts and failed releases.
//!
//! Until its release arrives, such an owner may hold the lock like any other. This record
//! lets the client tell the two apart. It only affects retries and errors, never a grant.

use std::{collections::VecDeque, hash::BuildHasher, time::Duration};

use foldhash::{HashMap, fast::FixedState};
use tokio::time::Instant;

use crate::{
    runtime::{Mutex, due_after},
    types::OwnerId,
};

/// How long after a lock's latest failure a request is assumed to arrive, at most.
const MAX_DELAY: Duration = Duration::from_mins(1);
/// Further locks are not recorded, because the first failures of an outage are those that were in flight.
const MAX_LOCKS: usize = 16_384;
const MAX_OWNERS_PER_LOCK: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct Abandoned(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Keyed by the hash of the lock's name. A collision only costs a read of the holder.
    locks: HashMap<u64, Attempts>,
    next_sweep: Option<Instant>,
}

#[derive(Debug)]
struct Attempts {
    owners: VecDeque<OwnerId>,
    expires: Instant,
}

impl Abandoned {
    pub(crate) fn record(&self, lock: &str, owner: OwnerId, ttl: Duration) {
        let mut state = self.0.lock();
        state.sweep();
        if state.locks.len() >= MAX_LOCKS && !state.locks.contains_key(&hash(lock)) {
            return;
        }

        let expires = due_after(ttl.saturating_add(MAX_DELAY));
        let attempts =
            state.locks.entry(hash(lock)).or_insert(Attempts { owners: VecDeque::new(), expires });
        attempts.expires = attempts.expires.max(expires);
        if !attempts.owners.contains(&owner) {
            attempts.owners.truncate(MAX_OWNERS_PER_LOCK - 1);
            attempts.owners.push_front(owner);
        }
    }

    /// Records a failure that sent nothing. Earlier requests can be delayed while the outage lasts.
    pub(crate) fn prolong(&self, lock: &str, ttl: Duration) {
        if let Some(attempts) = self.0.lock().locks.get_mut(&hash(lock)) {
            attempts.expires = attempts.expires.max(due_after(ttl.saturating_add(MAX_DELAY)));
        }
    }

    pub(crate) fn owners(&self, lock: &str) -> Vec<OwnerId> {
        let mut state = self.0.lock();
        state.sweep();
        match state.locks.get(&hash(lock)) {
            Some(attempts) => attempts.owners.clone().into(),
            None => Vec::new(),
        }
    }
}

impl State {
    fn sweep(&mut self) {
        let now = Instant::now();
        if self.next_sweep.is_none_or(|due| due <= now) {
            self.locks.retain(|_, attempts| attempts.expires > now);
            self.locks.shrink_to_fit();
            self.next_sweep = Some(due_after(MAX_DELAY));
        }
    }
}

fn hash(lock: &str) -> u64 {
    FixedState::default().hash_one(lock)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn record_outlasts_an_outage_and_then_expires() {
        let abandoned = Abandoned::default();
        let owner = OwnerId::random();
        abandoned.record("x", owner, Duration::ZERO);
        for _ in 0..10 {
            sleep(MAX_DELAY / 2).await;
            abandoned.prolong("x", Duration::ZERO);
        }
        assert_eq!(abandoned.owners("x"), [owner]);
        assert_eq!(abandoned.owners("y"), []);

        sleep(MAX_DELAY).await;
        assert_eq!(abandoned.owners("x"), []);
    }

    #[test]
    fn memory_is_bounded() {
        let abandoned = Abandoned::default();
        for _ in 0..=MAX_OWNERS_PER_LOCK {
            abandoned.record("x", OwnerId::random(), Duration::ZERO);
        }
        for lock in 0..MAX_LOCKS {
            abandoned.record(&lock.to_string(), OwnerId::random(), Duration::ZERO);
        }
        assert_eq!(abandoned.owners("x").len(), MAX_OWNERS_PER_LOCK);
        assert_eq!(abandoned.0.lock().locks.len(), MAX_LOCKS);
    }
}
