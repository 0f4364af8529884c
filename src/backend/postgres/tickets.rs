//! Detaches and resumes locks with the functions in `schema/tickets.sql`.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    claims::Claim,
    lease::{Lease, request_timeout, ttl_ms, ttl_too_long},
    pool::{Call, Reply},
    schema,
    session::Session,
};
use crate::{
    backend::{interface::RecordKind, leased::timer::LeaseTimer, loss::Expiring},
    types::{
        AcquireError, DetachError, LockParams, NodeFailure, OptionsError, Origin, OwnerId,
        ResumeError, Ticket, TicketId, millis, ticket::fingerprint,
    },
};

const NEEDS_UPGRADE: OptionsError = OptionsError::Unsupported {
    name: "a ticket",
    backend: "revision 1 of the PostgreSQL schema; `quorumlock schema --help` explains the upgrade",
};

impl Session {
    /// Ends the lease, and transfers its row to the owner ID of a new ticket, which expires after `keep_for`.
    pub(super) async fn detach(
        &self,
        lease: &Lease,
        name: &str,
        keep_for: Duration,
    ) -> Result<Ticket, DetachError> {
        let id = TicketId::new(OwnerId::random());
        let validity = lease.remaining();
        if !lease.end() {
            return Err(DetachError::Lost);
        }

        // On failure or cancellation, dropping this claim releases the detached lock.
        let detached = self.claims.begin_claim_as(lease.claim.lock.clone(), id.owner(), None);
        let call = lease.call("detach", &format!("'{}', {}", id.owner(), ttl_ms(keep_for)));
        let reply = timeout(validity, self.pool.call(call))
            .await
            .unwrap_or(Err(NodeFailure::Timeout { after: validity }));

        let unconfirmed = |failure| DetachError::Unconfirmed(self.pool.report(Err(failure)));
        let reply = match reply {
            Err(failure) if self.lacks_tickets(&failure).await => return Err(NEEDS_UPGRADE.into()),
            reply => reply.map_err(unconfirmed)?,
        };
        match reply.word(0) {
            // A shutdown releases all claims, including `detached`, so the client must be open.
            "detached" if self.renewals.check_open().is_ok() => {}
            "quarantined" => {
                return Err(unconfirmed(NodeFailure::NotAdmitted {
                    why: "quarantined".to_owned(),
                }));
            }
            _ => return Err(DetachError::Lost),
        }

        // The reply identifies the database and its latest quarantine. `resume` requires both to be
        // unchanged.
        let hex_word = |index: usize| {
            u64::from_str_radix(reply.word(index), 16).map_err(|_| unconfirmed(reply.unexpected()))
        };
        let database = hex_word(1)?;
        let generation = hex_word(2)?;
        let origin = Origin {
            deployment: self.deployment(),
            generations: vec![Some(database), Some(generation)],
        };

        // The ticket owns the lock now, so neither claim may release it.
        detached.settle();
        lease.claim.settle();
        Ok(Ticket {
            name: name.to_owned(),
            id,
            expires_ms: self.now_ms().saturating_add(millis(keep_for)),
            origin,
        })
    }

    /// Transfers a detached lock, which expires after `left`, to `owner`.
    pub(super) async fn resume(
        self: &Arc<Self>,
        ticket: &Ticket,
        owner: OwnerId,
        left: Duration,
        params: &LockParams,
    ) -> Result<Lease, ResumeError> {
        if ticket.origin.deployment != self.deployment() {
            return Err(ResumeError::Foreign);
        }
        let [Some(database), Some(generation)] = ticket.origin.generations[..] else {
            return Err(ResumeError::Foreign);
        };
        let unavailable = |failure| self.pool.unavailable(failure);
        self.check_schema().await.map_err(unavailable)?;

        // On failure or cancellation, dropping `claim` undoes the transfer: it returns the lock to the
        // ticket. `settle` disables that undo.
        let lock = self.key(RecordKind::Lock, &ticket.name);
        let undo_until = self.now_ms().saturating_add(millis(left));
        let claim = self.claims.begin_claim_as(lock.clone(), owner, Some(undo_until));
        let sql = format!(
            "SELECT quorumlock.resume({lock}, '{owner}', {}, {}, '{}', '{database:016x}', '{generation:016x}')",
            self.identity,
            ttl_ms(params.ttl),
            ticket.id.owner(),
        );
        let call = Call::for_lock(&lock, sql).timeout(request_timeout(params));
        let reply = match self.pool.call(call).await {
            // The schema predates tickets, so this database cannot have issued one.
            Err(failure) if self.lacks_tickets(&failure).await => {
                claim.settle();
                return Err(ResumeError::Foreign);
            }
            reply => reply.map_err(unavailable)?,
        };

        // A refusal leaves nothing to undo, unless the call was a retry whose first attempt may have run.
        if reply.word(0) != "granted" && !reply.is_repeated {
            claim.settle();
        }

        let number = || reply.number::<u64>(1).map_err(unavailable);
        match reply.word(0) {
            "granted" => Ok(self.keep(claim, &reply, params)?),
            "busy" => Err(self.pool.contended(Duration::from_millis(number()?)).into()),
            "too_long" => Err(AcquireError::from(ttl_too_long(params.ttl, number()?)).into()),
            "foreign" => Err(ResumeError::Foreign),
            "gone" => {
                // A ticket also ends with a new generation, but its row then still blocks other
                // clients. Dropping `detached` releases that row. If `claim` has something to undo,
                // that must run first, because it returns the row to the ticket.
                let detached = self.claims.begin_claim_as(lock, ticket.id.owner(), None);
                drop(claim);
                drop(detached);
                Err(ResumeError::Gone)
            }
            _ => Err(unavailable(reply.unexpected()).into()),
        }
    }

    /// Turns a granted attempt into a lease, unless its validity is used up.
    fn keep(
        &self,
        mut claim: Claim,
        reply: &Reply,
        params: &LockParams,
    ) -> Result<Lease, AcquireError> {
        let token = reply.number(1).map_err(|failure| self.pool.unavailable(failure))?;
        let timer = LeaseTimer::new(self.pool.clock, *params, reply.sent);
        if timer.remaining().is_zero() {
            return Err(self.pool.unavailable(NodeFailure::Timeout { after: params.ttl }));
        }
        claim.keep();
        Ok(Lease { claim, token, timer })
    }

    fn now_ms(&self) -> u64 {
        self.unix_ms().unwrap_or_else(|| self.pool.clock.unix_ms())
    }

    fn deployment(&self) -> u64 {
        fingerprint(&["postgres", &self.prefix])
    }

    async fn lacks_tickets(&self, failure: &NodeFailure) -> bool {
        matches!(failure, NodeFailure::Unfit { .. } | NodeFailure::Rejected { .. })
            && schema::is_first_revision(&self.pool).await == Ok(true)
    }
}
