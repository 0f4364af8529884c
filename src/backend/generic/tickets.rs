//! Detaches and resumes locks. A ticket carries the store's generation, so that lost writes cannot revive it.
//!
//! `resume` compares the generation before and after its write.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    calls::{Class, TRIES, Timed, call_timeout, too_many_conflicts},
    claim::{Claim, Written, vacate},
    claims::Release,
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

/// The inputs of one attempt to resume.
struct Request {
    store: Timed,
    id: TicketId,
    generation: u64,
    identity: String,
    ttl: Duration,
}

impl Session {
    pub(super) async fn detach(
        &self,
        lease: &Lease,
        name: &str,
        keep_for: Duration,
    ) -> Result<Ticket, DetachError> {
        let id = TicketId::new(OwnerId::of_bits(self.claims.random.bits()));
        let (now, after) = (self.calls.clock.now(), lease.remaining());
        if !lease.end() {
            return Err(DetachError::Lost);
        }
        let (tracked, ttl) = (Arc::clone(&lease.claim.0), Duration::from_millis(millis(keep_for)));
        tracked.edit_release(|release| release.ttl = release.ttl.max(ttl));
        let store = self.calls.timed(call_timeout(&lease.params));
        let swap = async move {
            let mut claim = tracked.lock().await?;
            let Some(written) = claim.detach(&store, DETACHED, id.owner(), ttl).await? else {
                return Ok(None);
            };
            let lock = store.get(&claim.key).await?;
            // After the validity, lost writes could hide a holder in between.
            let is_timely = store.calls.clock.now() < now.plus(after);
            Ok(lock
                .filter(|lock| is_timely && lock.version == written.version)
                .map(|lock| lock.epoch))
        };
        let generation = timeout(after, self.calls.run(Class::Holder, after, swap))
            .await
            .unwrap_or(Err(NodeFailure::Timeout { after }))
            .map_err(|failure| DetachError::Unconfirmed(self.calls.report(Err(failure))))?;
        // A shutdown may have begun to release the detached lock.
        let generation = generation.filter(|_| lease.claim.0.settle()).ok_or(DetachError::Lost)?;
        Ok(Ticket {
            name: name.to_owned(),
            id,
            expires_ms: self.now_ms().saturating_add(millis(keep_for)),
            origin: Origin { deployment: self.deployment(), generations: vec![Some(generation)] },
        })
    }

    pub(super) async fn resume(
        &self,
        ticket: &Ticket,
        owner: OwnerId,
        left: Duration,
        params: &LockParams,
    ) -> Result<Lease, ResumeError> {
        let (true, &[Some(generation)]) =
            (ticket.origin.deployment == self.deployment(), &ticket.origin.generations[..])
        else {
            return Err(ResumeError::Foreign);
        };
        let unavailable = |failure| self.calls.unavailable(failure);
        self.check_prepared().await.map_err(unavailable)?;
        let (id, clock, limit) = (ticket.id, self.calls.clock, call_timeout(params));
        let undo = Some((holder::format(DETACHED, id.owner(), 0), clock.now().plus(left)));
        let claim = self.begin_claim(&ticket.name, owner, Release { ttl: params.ttl, undo });
        self.claims.after_releases(&claim.0.key).await;
        let (store, identity) = (self.calls.timed(limit), self.identity.clone());
        let request = Request { store, id, generation, identity, ttl: params.ttl };
        let tracked = Arc::clone(&claim.0);
        let attempt = async move { request.attempt(&mut *tracked.lock().await?).await };
        match self.calls.run(Class::Acquire, limit, attempt).await.map_err(unavailable)? {
            Resumed::Granted(Written { version: token, sent }) => {
                let timer = LeaseTimer::new(clock, *params, sent);
                if timer.remaining().is_zero() {
                    return Err(unavailable(NodeFailure::Timeout { after: params.ttl }).into());
                }
                claim.0.edit_release(|release| release.undo = None);
                Ok(Lease { claim, token, timer })
            }
            Resumed::Rival(remaining) => {
                let taken = self.calls.report(Ok(Answer::Taken { remaining: Some(remaining) }));
                Err(AcquireError::Contended(failed_attempt(taken)).into())
            }
            Resumed::Gone => Err(ResumeError::Gone),
        }
    }

    fn deployment(&self) -> u64 {
        fingerprint(&["store", self.keys.root()])
    }
}

impl Request {
    async fn attempt(self, claim: &mut Claim) -> Result<Resumed, NodeFailure> {
        let store = &self.store;
        let is_related = |lock: &Stored| owner_of(lock).map(TicketId::of) == Some(self.id);
        let mut taken: Option<Written> = None;
        for _ in 0..TRIES {
            let Some(lock) = store.get(&claim.key).await?.filter(is_related) else {
                return Ok(Resumed::Gone);
            };
            let is_current = lock.epoch == self.generation && !lock.remaining().is_zero();
            let is_detached = owner_of(&lock) == Some(self.id.owner());
            match taken.filter(|written| written.version == lock.version) {
                // Read again, because the store may have lost writes since the first read.
                Some(written) if lock.epoch == self.generation => {
                    return Ok(Resumed::Granted(written));
                }
                None if is_detached && is_current => {
                    taken = claim.take(store, Some(lock.version), &self.identity, self.ttl).await?;
                }
                None if !is_detached && !lock.remaining().is_zero() => {
                    return Ok(Resumed::Rival(lock.remaining().max(lock.blocks_for)));
                }
                // The entry would block the lock uselessly, or a late undo could revive the ticket.
                Some(_) | None => {
                    if vacate(store, &claim.key, &claim.queue_key, Some(lock.version)).await? {
                        return Ok(Resumed::Gone);
                    }
                }
            }
        }
        Err(too_many_conflicts())
    }
}
