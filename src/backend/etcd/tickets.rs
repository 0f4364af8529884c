//! Swaps the first key of a lock's queue between a holder and a detached lock.
//!
//! A *detached lock* stays locked without a holder, until a process *resumes* it with its *ticket*.
//! An *undo* is the transaction that restores the detached lock after a failed attempt to resume.
//!
//! A swap creates a new key, because a token is a create revision. It also deletes the waiters'
//! keys, which would have smaller tokens; the waiters then join again. The detached lock's lease has
//! the ticket's ID and outlives its key, so that an undo keeps the original expiry.
//!
//! etcd may apply a swap after its undo. The undo therefore leaves a tombstone that refuses the swap
//! until the attempt's lease is revoked, which then refuses it instead.

use std::{sync::Arc, time::Duration};

use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, KeyValue, PutOptions, ResponseHeader, SortOrder,
    Txn, TxnOp, TxnResponse,
};
use futures::future::join_all;
use tokio::time::timeout;

use super::{
    lease::Lease,
    member::NOT_FOUND,
    members::{Class, Response, found},
    queue::{Claim, created_at, sorted_range},
    rounding::round_up,
    session::Session,
    timing::RETRY_TIMEOUT,
};
use crate::{
    backend::{
        leased::health::{failed_attempt, unavailable},
        loss::Expiring,
    },
    types::{
        AcquireError, Answer, DETACHED, DetachError, LockParams, NodeFailure, Origin, OwnerId,
        ResumeError, Ticket, TicketId, millis, ticket::fingerprint,
    },
};

/// How long an undo is retried in the background.
const UNDO_TIMEOUT: Duration = Duration::from_mins(1);

/// Replaces the whole queue with `key`.
fn replace(queue: &str, key: &str, value: &str, lease: i64) -> Vec<TxnOp> {
    let delete =
        |from: Vec<u8>, to: Vec<u8>| TxnOp::delete(from, Some(DeleteOptions::new().with_range(to)));
    let start = queue.as_bytes();
    let own = key.as_bytes();

    // A transaction cannot delete a range that contains a key that it writes.
    vec![
        delete(start.to_vec(), own.to_vec()),
        delete([own, &[0]].concat(), [start, &[0xff]].concat()),
        TxnOp::put(key, value, Some(PutOptions::new().with_lease(lease))),
    ]
}

/// Replaces the queue if all `conditions` hold. Otherwise, reads its first key.
pub(super) fn swap(queue: &str, conditions: &[Compare], key: &str, value: &str, lease: i64) -> Txn {
    let first = sorted_range(queue, GetOptions::new().with_limit(1), SortOrder::Ascend);
    Txn::new().when(conditions).and_then(replace(queue, key, value, lease)).or_else([first])
}

fn exists(key: &str) -> Compare {
    Compare::create_revision(key, CompareOp::Greater, 0)
}

fn lease_id(id: TicketId) -> i64 {
    i64::try_from(id.0).unwrap_or(i64::MAX)
}

impl Claim {
    /// Ends the claim's validity, and swaps its key for a detached lock that lasts for `keep_for`.
    /// Returns the ticket with which another process can resume the lock.
    pub(super) async fn detach(
        &self,
        name: &str,
        keep_for: Duration,
    ) -> Result<Ticket, DetachError> {
        let Session { leases, members, clock, keys, .. } = &*self.session;
        let id = TicketId::new(OwnerId::random());
        let params = LockParams { ttl: round_up(keep_for), renew_every: None, ..self.lease.params };
        let expires_ms = clock.unix_ms().saturating_add(millis(keep_for));

        // Any early return drops and thus revokes this lease, which deletes the detached lock.
        let ticket_lease = Lease::grant_as(leases, lease_id(id), params, RETRY_TIMEOUT).await;
        let ticket_lease = ticket_lease.map_err(DetachError::Unconfirmed)?;

        let validity = self.lease.remaining();
        let was_valid = self.lease.end();
        if !was_valid {
            return Err(DetachError::Lost);
        }

        // The swap must be confirmed within the validity that remained.
        let queue = keys.queue(name);
        let key = format!("{queue}{}", id.owner());
        let is_held = Compare::create_revision(&*self.key, CompareOp::Equal, self.revision);
        let txn = swap(&queue, &[is_held], &key, DETACHED, ticket_lease.id());
        let swapped = timeout(validity, members.txn(Class::Record, RETRY_TIMEOUT, txn))
            .await
            .unwrap_or_else(|_| Err(members.report(&NodeFailure::Timeout { after: validity })));
        let reply = swapped.map_err(DetachError::Unconfirmed)?.value;

        // An earlier copy of the request may have created the key.
        let is_detached =
            reply.succeeded() || found(&reply).any(|first| first.key() == key.as_bytes());
        // A shutdown may already be revoking the ticket's lease.
        if !is_detached || self.session.renewals.check_open().is_err() {
            return Err(DetachError::Lost);
        }
        self.lease.has_no_key();
        // From here on, the lease is left to expire instead of being revoked.
        ticket_lease.detach();
        let origin = self.session.origin(&reply);
        Ok(Ticket { name: name.to_owned(), id, expires_ms, origin })
    }
}

/// The transactions of an attempt to resume.
struct Resumption {
    /// Replaces the detached lock with the attempt's key, unless the attempt was undone.
    take: Txn,
    /// Restores the detached lock if `take` was applied, and leaves the tombstone in any case.
    undo: Txn,
}

/// Owns the claim of an attempt to resume. Dropping it restores the detached lock.
struct UndoGuard(Option<Claim>);

impl UndoGuard {
    /// Returns the claim if validity remains. Dropping the guard then has no effect.
    fn disarm_if_valid(&mut self) -> Option<Claim> {
        self.0.take_if(|claim| !claim.lease.remaining().is_zero())
    }
}

impl Drop for UndoGuard {
    fn drop(&mut self) {
        let Some(claim) = self.0.take() else { return };
        claim.lease.end();
        let session = Arc::clone(&claim.session);
        let id = claim.lease.id();
        claim.session.members.dispatcher.submit(async move {
            session.undo(id).await;
            // This also stops a delayed copy of the swap.
            session.leases.revoke_in_use(id).await;
        });
    }
}

impl Session {
    fn deployment(&self) -> u64 {
        fingerprint(&["etcd", &self.keys.prefix])
    }

    fn origin(&self, reply: &TxnResponse) -> Origin {
        let cluster_id = reply.header().map(ResponseHeader::cluster_id);
        Origin { deployment: self.deployment(), generations: vec![cluster_id] }
    }

    /// Swaps the ticket's key for a key of `owner`, and returns the claim that now holds the lock.
    ///
    /// If the call fails or is cancelled, an undo restores the ticket's key in the background.
    pub(super) async fn resume(
        self: &Arc<Self>,
        ticket: &Ticket,
        owner: OwnerId,
        identity: &Arc<str>,
        params: LockParams,
    ) -> Result<Claim, ResumeError> {
        if ticket.origin.deployment != self.deployment() {
            return Err(ResumeError::Foreign);
        }
        self.wait_for_first_probes().await;

        // 1. Obtain a new lease, and register the undo before the swap is sent.
        let no_retries = Duration::ZERO;
        let claim = self.new_claim(&ticket.name, identity, owner, params, no_retries, None).await?;
        let key = claim.key.clone();
        let new_lease_id = claim.lease.id();
        let Resumption { take: swap_txn, undo } = self.resumption(ticket, &claim);
        self.undos.lock().insert(new_lease_id, undo);
        // The lease must outlast the undo, even if its validity ends first.
        claim.lease.defer_revocation(true);
        // Any early return drops this guard, which then runs the registered undo.
        let mut undo_guard = UndoGuard(Some(claim));

        // 2. Swap the keys. The reply is `None` if the new lease is already gone.
        let response = self
            .members
            .txn_or_none(Class::Acquire, RETRY_TIMEOUT, swap_txn, NOT_FOUND)
            .await
            .map_err(unavailable)?;
        let expired =
            || unavailable(self.members.report(&NodeFailure::Timeout { after: params.ttl }));
        let reply = response.value.as_ref().ok_or_else(expired)?;

        // 3. Find the create revision of the new key, which becomes the token. A refused swap
        // returns the queue's first key, which shows the reason.
        let first = found(reply).next();
        let own = first.as_ref().filter(|first| first.key() == key.as_bytes());
        let revision = if reply.succeeded() {
            created_at(reply, &response)?
        } else if let Some(own) = own {
            // An earlier copy of the request created the key.
            own.create_revision()
        } else {
            if !response.is_repeated {
                // The only copy of the swap was refused, so there is nothing to undo.
                self.undos.lock().remove(&new_lease_id);
            }
            return Err(self.refuse_ticket(ticket, reply, first.as_ref(), &response, params.ttl));
        };

        // 4. If validity remains, cancel the undo, hold the lock and revoke the ticket's lease.
        let mut claim = undo_guard.disarm_if_valid().ok_or_else(expired)?;
        self.undos.lock().remove(&new_lease_id);
        claim.lease.defer_revocation(false);
        claim.revision = revision;
        claim.reports = response.report(Answer::Done);
        claim.lease.attach(key, revision);
        claim.lease.hold();
        self.end_ticket(ticket.id);
        Ok(claim)
    }

    /// Returns why a swap was refused, given the queue's `first` key. Ends the ticket if its lock is gone.
    fn refuse_ticket<T>(
        &self,
        ticket: &Ticket,
        reply: &TxnResponse,
        first: Option<&KeyValue>,
        response: &Response<T>,
        ttl: Duration,
    ) -> ResumeError {
        if ticket.origin != self.origin(reply) {
            return ResumeError::Foreign;
        }
        if first.is_some_and(|first| self.stems_from(first, ticket)) {
            // Another attempt with the same ticket holds the lock, and may still be undone.
            let taken = response.report(Answer::Taken { remaining: Some(ttl) });
            return AcquireError::Contended(failed_attempt(taken)).into();
        }
        self.end_ticket(ticket.id);
        ResumeError::Gone
    }

    fn resumption(&self, ticket: &Ticket, claim: &Claim) -> Resumption {
        let queue = self.keys.queue(&ticket.name);
        let detached = format!("{queue}{}", ticket.id.owner());
        let tombstone = self.keys.tombstone(claim.owner);
        let lease = claim.lease.id();

        let is_not_undone = Compare::create_revision(&*tombstone, CompareOp::Equal, 0);
        let may_take = [exists(&detached), is_not_undone];
        let take = swap(&queue, &may_take, &claim.key, &claim.identity, lease);

        let mark = TxnOp::put(tombstone, "", Some(PutOptions::new().with_lease(lease)));
        let mut restore = replace(&queue, &detached, DETACHED, lease_id(ticket.id));
        restore.push(mark.clone());
        let undo = Txn::new().when([exists(&claim.key)]).and_then(restore).or_else([mark]);
        Resumption { take, undo }
    }

    /// Whether the key's owner ID starts with the ticket's ID, as that of every attempt to resume it does.
    fn stems_from(&self, key: &KeyValue, ticket: &Ticket) -> bool {
        let prefix = format!("{}{:016x}", self.keys.queue(&ticket.name), ticket.id.0);
        key.key().starts_with(prefix.as_bytes())
    }

    async fn undo(&self, lease: i64) {
        let Some(undo) = self.undos.lock().get(&lease).cloned() else { return };
        // Either lease may have expired, and then there is nothing to restore.
        self.members.txn_or_none(Class::Release, UNDO_TIMEOUT, undo, NOT_FOUND).await.ok();
        self.undos.lock().remove(&lease);
    }

    pub(super) async fn undo_all(&self) {
        let leases: Vec<i64> = self.undos.lock().keys().copied().collect();
        join_all(leases.into_iter().map(|lease| self.undo(lease))).await;
    }

    /// Revokes the ticket's lease in the background.
    fn end_ticket(&self, id: TicketId) {
        let leases = Arc::clone(&self.leases);
        self.members.dispatcher.submit(async move {
            leases.revoke(lease_id(id), UNDO_TIMEOUT).await.ok();
        });
    }
}
