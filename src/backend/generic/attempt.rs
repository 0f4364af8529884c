//! One attempt on a lock: reads it, and then takes it or joins its queue.
//!
//! On MySQL, the read is skipped if the client's previous acquisition created its key, so a new
//! name per call costs two statements. After a conflict, the attempt reads as usual.
//!
//! A *claim* tracks the writes made under one owner ID, across attempts.

use std::{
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
    queue::{Age, HEARTBEAT, Queue, WRITER_TIMEOUT},
    readers::Readers,
    turn::{self, Observation, Turn},
};
use crate::{
    backend::store::Stored,
    runtime::Moment,
    types::{NodeFailure, OwnerId},
};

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
    pub(super) has_readers: bool,
    pub(super) queue: QueueObservation,
    /// The number of earlier waiters.
    pub(super) ahead: usize,
    /// Whether a write to the queue or the lock conflicted.
    pub(super) has_conflicted: bool,
}

/// The version of the wait queue, and since when its writers have shown no sign of life.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct QueueObservation {
    pub(super) version: Option<u64>,
    /// `None` unless readers have the lock, because writers send no heartbeats otherwise.
    writers: Option<u64>,
    /// When a read first showed these `writers`, and for how long they had been unchanged by then.
    since: Moment,
    earlier: Duration,
}

impl Refusal {
    pub(super) fn log(&self, node: &str, lock: &str) {
        let ahead = self.ahead;
        match self.turn {
            Turn::Held(remaining) => {
                tracing::debug!(%node, lock, ?remaining, ahead, "lock is held");
            }
            Turn::Reserved(remaining) => {
                tracing::debug!(%node, lock, ?remaining, ahead, "lock is reserved for a waiter");
            }
            Turn::Ours => tracing::debug!(%node, lock, "attempt kept conflicting"),
        }
    }
}

/// The inputs of one attempt.
pub(super) struct Request {
    pub(super) store: Timed,
    pub(super) identity: Arc<str>,
    pub(super) ttl: Duration,
    /// Whether a refused attempt joins the queue.
    pub(super) waits: bool,
    /// Whether the waiter's writes to the queue keep conflicting.
    pub(super) is_starved: bool,
    /// Whether the waiter has had to give up a lock that it could not confirm.
    pub(super) has_given_up: bool,
    /// Set if the client's latest write has failed.
    pub(super) scratch_key: Option<String>,
    pub(super) seen: Option<Observation>,
    pub(super) seen_queue: Option<QueueObservation>,
    pub(super) was_new_name: Arc<AtomicBool>,
}

impl Request {
    /// Takes the lock if it is neither held nor reserved for an earlier waiter. Otherwise, returns
    /// a refusal, and adds a waiting claim to the queue.
    ///
    /// Starts over if the write to the lock conflicts, for up to `TRIES` tries in total.
    pub(super) async fn attempt(mut self, claim: &mut Claim) -> Result<Attempt, NodeFailure> {
        let id = claim.queue_id.clone();
        let mut tries = 0_usize;
        loop {
            tries = tries.saturating_add(1);

            // 1. Read the lock and its queue. The first try may instead guess that the lock has no
            // entry. A wrong guess is safe, because the write then conflicts.
            let skips_read = tries == 1 && self.expects_new_name(claim);
            let lock = if skips_read { None } else { self.store.get(&claim.key).await? };
            let now = self.store.calls.clock.now();
            // Track when this version was first seen, which gives a lower bound on its age.
            self.seen = lock.as_ref().map(|lock| Observation::after(self.seen, lock, now));
            let queue = self.read_queue(claim, lock.as_ref()).await?;

            // 2. Decide whose turn it is. A reader's turn beside other readers depends only on the queue.
            let ahead = queue.ahead_of(&id).count();
            let readers = lock.as_ref().and_then(|lock| self.store.calls.readers_of(lock));
            let mut turn = self.turn(claim, lock.as_ref(), now, ahead);
            let has_readers = readers.is_some() && matches!(turn, Turn::Held(_));
            let (seen_queue, silence) = self.observe(&queue, has_readers);
            let is_beside_readers = claim.is_reader && has_readers;
            if is_beside_readers && !readers.as_ref().is_some_and(Readers::is_full) {
                turn = reader_turn(ahead, silence);
            }

            let owner = lock.as_ref().and_then(owner_of);
            if lock.as_ref().is_some_and(|lock| claim.owns(lock)) {
                // An earlier write of this claim has applied without a timely reply.
                claim.phase = Phase::Rewriting;
            }
            // The result in case this try does not get the lock.
            let refusal = Refusal {
                turn,
                lock: self.seen,
                owner,
                has_readers,
                queue: seen_queue,
                ahead,
                has_conflicted: false,
            };

            // 3. If it is another claim's turn, a waiter joins the queue.
            if turn != Turn::Ours {
                if !self.waits {
                    return Ok(Attempt::Refused(refusal));
                }
                let must_refresh =
                    has_readers && !claim.is_reader && silence.max(queue.age) >= HEARTBEAT;
                let has_joined = self.join(claim, &queue, &id, must_refresh).await?;
                return Ok(Attempt::Refused(Refusal { has_conflicted: !has_joined, ..refusal }));
            }

            // 4. Otherwise, take the lock.
            if let Some(written) = self.write_lock(claim, lock.as_ref()).await? {
                // A reader that joins others leaves the live writers in the queue.
                let has_joined_readers =
                    claim.is_reader && readers.is_some() && silence < WRITER_TIMEOUT;
                let replaced = lock.as_ref().filter(|_| !has_joined_readers);
                if let Some(replaced) = replaced.filter(|_| !is_beside_readers) {
                    self.log_takeover(claim, replaced, ahead);
                }
                self.try_leave_queue(claim, &queue, &id, replaced).await;
                return Ok(Attempt::Granted(written));
            }

            // The write conflicted. Start over, unless this was the last try.
            if tries >= TRIES {
                return Ok(Attempt::Refused(Refusal { has_conflicted: true, ..refusal }));
            }
        }
    }

    /// Reads the lock's queue, or returns an empty one if the queue cannot affect the claim.
    async fn read_queue(&self, claim: &Claim, lock: Option<&Stored>) -> Result<Queue, NodeFailure> {
        // A lock without an entry is neither held nor recently released, so it has no waiters.
        // Its queue matters only if this claim has joined it.
        if claim.is_queued || lock.is_some() {
            Queue::read(&self.store, &claim.queue_key).await
        } else {
            Ok(Queue::default())
        }
    }

    /// Returns the observation of a queue that has just been read, and a lower bound on how long its
    /// writers have been silent.
    fn observe(&mut self, queue: &Queue, has_readers: bool) -> (QueueObservation, Duration) {
        let now = self.store.calls.clock.now();
        let writers = has_readers.then(|| queue.writers_digest());
        let (since, earlier) = match self.seen_queue.filter(|seen| seen.version.is_some()) {
            Some(seen) if seen.writers == writers => (seen.since, seen.earlier),
            Some(_) => (now, Duration::ZERO),
            None => (now, queue.age),
        };
        let seen = QueueObservation { version: queue.version, writers, since, earlier };
        self.seen_queue = Some(seen);
        (seen, earlier.saturating_add(now.since(since)))
    }

    /// Takes the lock, provided that its entry is still `lock`. Returns `None` on a conflict.
    async fn write_lock(
        &mut self,
        claim: &mut Claim,
        lock: Option<&Stored>,
    ) -> Result<Option<Written>, NodeFailure> {
        // A write whose reply is lost would block the lock without granting it. If the client's
        // latest write failed, a waiter first tests on a scratch key whether writes get replies.
        if let Some(key) = self.scratch_key.take()
            && self.must_check_replies(claim)
        {
            check_replies(&self.store, &key).await?;
        }

        let taken = claim.take(&self.store, lock, &self.identity, self.ttl).await;

        // If this write created the entry, the client's next acquisition may skip its read.
        let is_new_name = lock.is_none() && matches!(taken, Ok(Some(_)));
        self.was_new_name.store(is_new_name, Ordering::Relaxed);
        taken
    }

    /// Guesses that the lock has no entry, because the client's previous acquisition found none. A
    /// wrong guess is safe, because the write then conflicts.
    fn expects_new_name(&self, claim: &Claim) -> bool {
        self.store.calls.profile.inserts_first
            && !claim.needs_release()
            && self.was_new_name.load(Ordering::Relaxed)
    }

    /// A write whose reply is lost blocks the lock without granting it, so a waiter tests for
    /// replies first. That is pointless once the claim has written the lock.
    fn must_check_replies(&self, claim: &Claim) -> bool {
        let has_waited = self.has_given_up || claim.is_queued;
        has_waited && claim.phase == Phase::Initial
    }

    fn turn(&self, claim: &Claim, lock: Option<&Stored>, now: Moment, ahead: usize) -> Turn {
        let Some((lock, seen)) = lock.zip(self.seen) else { return Turn::Ours };
        // An earlier write of this claim is repeated, because the validity needs a send time.
        if claim.owns(lock) {
            return Turn::Ours;
        }
        turn::decide(lock, seen.age(lock, now), ahead)
    }

    /// Adds the claim to this version of the queue. Returns `false` on a conflict.
    async fn join(
        &self,
        claim: &mut Claim,
        queue: &Queue,
        id: &str,
        must_refresh: bool,
    ) -> Result<bool, NodeFailure> {
        // Noted first, because a write can apply without a reply.
        claim.is_queued = true;
        claim.has_request |= self.is_starved;
        queue.join(&self.store, &claim.queue_key, id, self.is_starved, must_refresh).await
    }

    /// Tries to remove a granted claim from the queue. Renewal has not started, so this may take
    /// only a tenth of the TTL. If it fails, the claim leaves the queue when it is released.
    async fn try_leave_queue(
        &self,
        claim: &mut Claim,
        queue: &Queue,
        id: &str,
        replaced: Option<&Stored>,
    ) {
        let removal = self.leave(claim, queue, id, replaced);
        let has_left = timeout(self.ttl.div_f64(10.0), removal).await == Ok(Ok(()));
        if has_left {
            claim.is_queued = false;
        }
    }

    /// Removes a granted claim from the queue. If it has `replaced` an entry, the earlier waiters
    /// have missed their turn, and are removed too. Live ones queue again.
    async fn leave(
        &self,
        claim: &mut Claim,
        queue: &Queue,
        id: &str,
        replaced: Option<&Stored>,
    ) -> Result<(), NodeFailure> {
        let mut removed = vec![id];
        if replaced.is_some() {
            removed.extend(queue.ahead_of(id));
        }

        // A starved waiter may have left a request for other waiters to queue it.
        claim.withdraw_request(&self.store).await?;
        queue.remove(&self.store, &claim.queue_key, &removed, Age::Reset).await
    }

    /// Logs a grant that did not follow a release or the order of the queue.
    fn log_takeover(&self, claim: &Claim, replaced: &Stored, ahead: usize) {
        let node = self.store.calls.node();
        if claim.owns(replaced) {
            tracing::debug!(%node, lock = claim.name(), "rewrote the entry of an earlier attempt");
        } else if replaced.entry.holder.is_some() {
            let ttl = replaced.entry.ttl;
            tracing::debug!(%node, lock = claim.name(), ?ttl, ahead, "took over an expired lock");
        } else if ahead > 0 {
            tracing::debug!(%node, lock = claim.name(), ahead, "earlier waiters missed their turn");
        }
    }
}

/// Returns a reader's turn while other readers have the lock. It waits for the `ahead` writers before it,
/// unless they have been silent for too long.
fn reader_turn(ahead: usize, silence: Duration) -> Turn {
    let left = WRITER_TIMEOUT.saturating_sub(silence);
    if ahead > 0 && !left.is_zero() { Turn::Reserved(left) } else { Turn::Ours }
}

/// Fails if a scratch write has an unknown outcome. A refusal counts as a reply.
async fn check_replies(store: &Timed, scratch_key: &str) -> Result<(), NodeFailure> {
    match try_scratch(store, scratch_key).await {
        Err(unanswered) if unanswered.may_have_run() => Err(unanswered),
        Ok(()) | Err(_) => Ok(()),
    }
}
