//! Passes a lock to another process: `detach` exchanges the lock for a ticket, and `resume`
//! exchanges the ticket for the lock. In between, the entry is a *detached lock*, which blocks other
//! clients but is not renewed.
//!
//! A ticket carries the store's *generation*, which changes whenever the store may have lost writes.
//! Lost writes therefore cannot revive a ticket that was already used.
//!
//! `resume` compares the generation before and after its write.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    calls::{Class, TRIES, Timed, call_timeout, too_many_conflicts},
    claim::{Claim, Written, vacate},
    claims::Undo,
    holder::{self, owner_of},
    lease::Lease,
    session::Session,
};
use crate::{
    backend::{
        leased::{health::failed_attempt, timer::LeaseTimer},
        loss::Expiring,
        store::Stored,
    },
    runtime::Moment,
    types::{
        AcquireError, Answer, DETACHED, DetachError, LockParams, NodeFailure, Origin, OwnerId,
        ResumeError, Ticket, TicketId, millis, ticket::fingerprint,
    },
};

enum Resumed {
    Granted(Written),
    /// Another attempt holds the lock for this long, and may still undo.
    Rival(Duration),
    Gone,
}

/// The state of a ticket, according to the entry of its lock.
enum TicketState {
    /// The entry is the detached lock, and is still valid.
    Unused,
    /// The entry is this attempt's write, and the store has lost no writes.
    Ours(Written),
    /// Another attempt with the same ticket holds the lock, and may still restore the detached one.
    Contended,
    /// The entry has expired, or the generation has changed.
    Void,
}

/// The inputs of one attempt to resume.
struct Request {
    store: Timed,
    id: TicketId,
    generation: u64,
    identity: Arc<str>,
    ttl: Duration,
}

impl Session {
    /// Ends the lease, and swaps its entry for a detached lock within the remaining validity.
    ///
    /// Returns the ticket with which another process can resume the lock during `keep_for`. The
    /// lease's *claim*, which releases the entry after a failure, ends only once the swap succeeds.
    pub(super) async fn detach(
        &self,
        lease: &Lease,
        name: &str,
        keep_for: Duration,
    ) -> Result<Ticket, DetachError> {
        let id = TicketId::new(OwnerId::of_bits(self.claims.random.bits()));
        let now = self.calls.clock.now();
        let validity = lease.remaining();
        let valid_until = now.plus(validity);
        let was_valid = lease.end();
        if !was_valid {
            return Err(DetachError::Lost);
        }

        let tracked = Arc::clone(&lease.claim.0);
        let ttl = Duration::from_millis(millis(keep_for));
        // If detaching fails, the claim's release may have to free an entry with this TTL.
        tracked.edit_release(|release| release.ttl = release.ttl.max(ttl));
        let store = self.calls.timed(call_timeout(&lease.params));

        // Writes the detached lock and reads it back. Returns the store's generation, or `None` if
        // the lock is lost.
        let swap = async move {
            let mut claim = tracked.lock().await?;
            let Some(written) = claim.detach(&store, DETACHED, id.owner(), ttl).await? else {
                return Ok(None);
            };

            // The ticket needs the store's generation (`epoch`), which only a read returns.
            let lock = store.get(&claim.key).await?;
            // The read counts only within the validity. After that, another client may have held
            // the lock, and the store may have lost that client's writes.
            let is_timely = store.calls.clock.now() < valid_until;
            match lock {
                Some(lock) if is_timely && lock.version == written.version => Ok(Some(lock.epoch)),
                Some(_) | None => Ok(None),
            }
        };

        let swapped = timeout(validity, self.calls.run(Class::Holder, validity, swap))
            .await
            .unwrap_or(Err(NodeFailure::Timeout { after: validity }));
        let generation = match swapped {
            Ok(Some(generation)) => generation,
            Ok(None) => return Err(DetachError::Lost),
            Err(failure) => return Err(DetachError::Unconfirmed(self.calls.report(Err(failure)))),
        };

        // End the claim without a release. If a shutdown has ended it first, that may be releasing the
        // detached lock.
        let is_ended_by_this_call = lease.claim.0.mark_ended();
        if !is_ended_by_this_call {
            return Err(DetachError::Lost);
        }
        Ok(Ticket {
            name: name.to_owned(),
            id,
            expires_ms: self.now_ms().saturating_add(millis(keep_for)),
            origin: Origin { deployment: self.deployment(), generations: vec![Some(generation)] },
        })
    }

    /// Makes one attempt to swap the ticket's detached lock for a lock of `owner`.
    ///
    /// `left` is the ticket's remaining lifetime, which the detached lock keeps if it is restored.
    pub(super) async fn resume(
        &self,
        ticket: &Ticket,
        owner: OwnerId,
        identity: &Arc<str>,
        left: Duration,
        params: &LockParams,
    ) -> Result<Lease, ResumeError> {
        let generation = self.generation_of(ticket).ok_or(ResumeError::Foreign)?;
        let unavailable = |failure| self.calls.unavailable(failure);
        self.check_prepared().await.map_err(unavailable)?;

        // Until the lock is granted, dropping the claim restores the detached lock.
        let clock = self.calls.clock;
        let undo = Some(undo_for(ticket, clock.now().plus(left)));
        let claim = self.begin_claim(&ticket.name, owner, params, undo);
        // Wait for this client's background releases of the lock. One of them may be restoring the
        // detached lock after an earlier attempt.
        self.claims.after_releases(&claim.0.key).await;

        let reply_timeout = call_timeout(params);
        let request = Request {
            store: self.calls.timed(reply_timeout),
            id: ticket.id,
            generation,
            identity: Arc::clone(identity),
            ttl: params.ttl,
        };
        let tracked = Arc::clone(&claim.0);
        let attempt = async move { request.attempt(&mut *tracked.lock().await?).await };

        let max_wait_for_slot = reply_timeout;
        let resumed = self.calls.run(Class::Acquire, max_wait_for_slot, attempt).await;

        match resumed.map_err(unavailable)? {
            Resumed::Granted(Written { version: token, sent }) => {
                let timer = LeaseTimer::new(clock, *params, sent);
                if timer.remaining().is_zero() {
                    return Err(unavailable(NodeFailure::Timeout { after: params.ttl }).into());
                }
                // From now on, a release frees the lock instead of restoring the detached one.
                claim.0.edit_release(|release| release.undo = None);
                Ok(Lease { claim, token, timer })
            }
            // Another attempt with this ticket holds the lock, and may still restore the detached one.
            Resumed::Rival(remaining) => {
                let taken = self.calls.report(Ok(Answer::Taken { remaining: Some(remaining) }));
                Err(AcquireError::Contended(failed_attempt(taken)).into())
            }
            Resumed::Gone => Err(ResumeError::Gone),
        }
    }

    /// Returns `None` for the ticket of another backend or key prefix.
    fn generation_of(&self, ticket: &Ticket) -> Option<u64> {
        if ticket.origin.deployment != self.deployment() {
            return None;
        }
        let [generation] = ticket.origin.generations[..] else { return None };
        generation
    }

    fn deployment(&self) -> u64 {
        fingerprint(&["store", self.keys.root()])
    }
}

/// Describes the detached lock that a failed attempt to resume `ticket` restores.
fn undo_for(ticket: &Ticket, expires: Moment) -> Undo {
    // A holder's text can include a retry number. The restored detached lock has none.
    let retry = 0;
    Undo { holder: holder::format(DETACHED, ticket.id.owner(), retry), expires }
}

impl Request {
    /// Whether the entry is the ticket's detached lock, or the lock of an attempt to resume it.
    fn belongs_to_ticket(&self, lock: &Stored) -> bool {
        owner_of(lock).map(TicketId::of) == Some(self.id)
    }

    /// Classifies an entry that belongs to the ticket. `taken` is this attempt's latest write.
    fn state(&self, lock: &Stored, taken: Option<Written>) -> TicketState {
        let is_current = lock.epoch == self.generation && !lock.remaining().is_zero();
        let is_detached = owner_of(lock) == Some(self.id.owner());
        let own_write = taken.filter(|written| written.version == lock.version);
        match own_write {
            Some(written) if lock.epoch == self.generation => TicketState::Ours(written),
            None if is_detached && is_current => TicketState::Unused,
            None if !is_detached && !lock.remaining().is_zero() => TicketState::Contended,
            Some(_) | None => TicketState::Void,
        }
    }

    /// Replaces the ticket's detached lock with a lock of `claim`.
    ///
    /// A success takes two passes of the loop. The first writes the lock. The second reads it back,
    /// to confirm that the store's generation (`epoch`) is still that of the ticket.
    async fn attempt(self, claim: &mut Claim) -> Result<Resumed, NodeFailure> {
        let store = &self.store;
        // This attempt's latest write, by which the next pass recognizes its own entry. It is `None`
        // before the first write and after a conflict.
        let mut own_write = None;
        for _ in 0..TRIES {
            // Continue only if the entry is the detached lock, or the lock of an attempt to resume it.
            let lock = match store.get(&claim.key).await? {
                Some(lock) if self.belongs_to_ticket(&lock) => lock,
                Some(_) | None => return Ok(Resumed::Gone),
            };

            match self.state(&lock, own_write) {
                // The entry is still the detached lock.
                TicketState::Unused => {
                    own_write = claim.take(store, Some(&lock), &self.identity, self.ttl).await?;
                }
                TicketState::Ours(written) => return Ok(Resumed::Granted(written)),
                // Another attempt with the same ticket holds the lock.
                TicketState::Contended => {
                    // A store whose reported ages lag far behind also estimates, in `blocks_for`,
                    // how long the entry blocks the lock. Report the longer time.
                    return Ok(Resumed::Rival(lock.remaining().max(lock.blocks_for)));
                }
                // The entry has expired, or the generation has changed. Free it, so that it does not
                // block the lock, and no delayed write can restore the detached lock. If that
                // conflicts, read again.
                TicketState::Void => {
                    if vacate(store, &claim.key, &claim.queue_key, Some(lock.version)).await? {
                        return Ok(Resumed::Gone);
                    }
                }
            }
        }
        Err(too_many_conflicts())
    }
}
