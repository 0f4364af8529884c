//! One attempt on a lock: reads it, and then takes it or joins its queue.
//!
//! On MySQL, the read is skipped if the client's previous acquisition created its key, so a new
//! name per call costs two statements. After a conflict, the attempt reads as usual.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::timeout;

use super::{
    calls::{TRIES, Timed},
    claim::{Claim, Phase, Written},
    holder::owner_of,
    monitor::try_scratch,
    queue::{self, Queue},
    turn::{self, Observation, Turn},
};
use crate::types::{NodeFailure, OwnerId};

pub(super) enum Attempt {
    Granted(Written),
    Refused(Refusal),
}

#[derive(Clone, Copy)]
pub(super) struct Refusal {
    /// [`Turn::Ours`] if other clients kept writing first.
    pub(super) turn: Turn,
    pub(super) lock: Option<Observation>,
    pub(super) owner: Option<OwnerId>,
    pub(super) queue: Option<u64>,
    pub(super) ahead: usize,
    /// Whether the waiter's write to the queue conflicted.
    pub(super) must_join: bool,
}

/// The inputs of one attempt.
pub(super) struct Request {
    pub(super) store: Timed,
    pub(super) identity: String,
    pub(super) ttl: Duration,
    pub(super) waits: bool,
    pub(super) is_starved: bool,
    /// Whether the waiter has had to give up a lock that it could not confirm.
    pub(super) gives_way: bool,
    /// Set if the client's latest write has failed.
    pub(super) scratch_key: Option<String>,
    pub(super) seen: Option<Observation>,
    pub(super) was_new_name: Arc<AtomicBool>,
}

impl Request {
    pub(super) async fn attempt(mut self, claim: &mut Claim) -> Result<Attempt, NodeFailure> {
        let (store, id) = (&self.store, queue::id_of(claim.owner));
        let mut refusal = Refusal {
            turn: Turn::Ours,
            lock: None,
            owner: None,
            queue: None,
            ahead: 0,
            must_join: true,
        };
        // If the lock has an entry after all, the write conflicts, as it would after an outdated read.
        let mut skips_read = store.calls.profile.inserts_first
            && !claim.needs_release()
            && self.was_new_name.load(Ordering::Relaxed);
        for _ in 0..TRIES {
            let lock =
                if mem::take(&mut skips_read) { None } else { store.get(&claim.key).await? };
            let now = store.calls.clock.now();
            self.seen = lock.as_ref().map(|lock| Observation::after(self.seen, lock, now));
            // A lock with waiters is held or was released recently, so it has an entry.
            let needs_queue = claim.is_queued || lock.is_some();
            let queue = if needs_queue {
                Queue::read(store, &claim.queue_key).await?
            } else {
                Queue::default()
            };
            let ahead = queue.ahead_of(&id).count();
            let turn = match lock.as_ref().zip(self.seen) {
                // An earlier write of this claim is repeated, because the validity needs a send time.
                Some((lock, seen)) if !claim.owns(lock) => {
                    turn::decide(lock, seen.age(lock, now), ahead)
                }
                Some(_) | None => Turn::Ours,
            };
            let owner = lock.as_ref().and_then(owner_of);
            if owner == Some(claim.owner) {
                claim.phase = Phase::Rewriting;
            }
            refusal =
                Refusal { turn, lock: self.seen, owner, queue: queue.version, ahead, ..refusal };
            if turn == Turn::Ours {
                // A waiter that gets no replies would block the lock without using it. A refusal is a reply.
                let has_waited =
                    (self.gives_way || claim.is_queued) && claim.phase == Phase::Initial;
                if let Some(key) = self.scratch_key.take().filter(|_| has_waited) {
                    let failure = try_scratch(store, &key).await.err();
                    failure.filter(NodeFailure::may_have_run).map_or(Ok(()), Err)?;
                }
                let expected = lock.as_ref().map(|lock| lock.version);
                let taken = claim.take(store, expected, &self.identity, self.ttl).await;
                let is_new_name = lock.is_none() && matches!(taken, Ok(Some(_)));
                self.was_new_name.store(is_new_name, Ordering::Relaxed);
                let Some(written) = taken? else { continue };
                // Waiters that missed their turn are removed too. Live ones queue again.
                let mut removed = vec![id.as_str()];
                removed.extend(queue.ahead_of(&id).filter(|_| lock.is_some()));
                // The lock is not renewed yet, so the release finishes a removal that is slow.
                let removal = async {
                    claim.withdraw_request(store).await?;
                    queue.remove(store, &claim.queue_key, &removed).await
                };
                if timeout(self.ttl.div_f64(10.0), removal).await == Ok(Ok(())) {
                    claim.is_queued = false;
                }
                return Ok(Attempt::Granted(written));
            }
            claim.is_queued |= self.waits;
            claim.has_request |= self.waits && self.is_starved;
            refusal.must_join =
                self.waits && !queue.join(store, &claim.queue_key, &id, self.is_starved).await?;
            break;
        }
        Ok(Attempt::Refused(refusal))
    }
}
