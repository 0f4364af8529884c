//! Makes one attempt to resume a ticket, and ends the ticket unless it can be retried.
//!
//! A holder can *detach* its lock, which then stays on the nodes without a guard. The *ticket* that it
//! receives lets a client take the lock over once. Ending a ticket deletes the detached lock's keys.

use std::{sync::Arc, time::Duration};

use super::RedisBackend;
use crate::{
    backend::{
        interface::{Grant, INSPECT_ONLY},
        redis::quorum::{
            attempt::{Mode, attempt},
            resume::{Resumption, is_gone},
        },
    },
    types::{AcquireError, LockParams, OwnerId, ResumeError, Ticket},
};

impl RedisBackend {
    /// Transfers the ticket's detached lock, which expires after `left`, to `owner`.
    pub(super) async fn resume_ticket(
        &self,
        ticket: &Ticket,
        owner: OwnerId,
        identity: &Arc<str>,
        left: Duration,
        params: &LockParams,
    ) -> Result<Grant, ResumeError> {
        // For each node that stored it, the ticket names a lineage: a period in which that node lost no data.
        // The ticket is only valid there while that period lasts.
        let lineages = &self.quorum.lineages(&ticket.origin).ok_or(ResumeError::Foreign)?;
        if self.quorum.registry.inspect_only() {
            return Err(AcquireError::from(INSPECT_ONLY).into());
        }

        let resource = self.resource_of(&ticket.name, identity).map_err(AcquireError::from)?;
        let key = resource.lock_key();
        let until = self.quorum.clock.now().plus(left);
        let mode = Mode::Resume(Resumption { key, owner, lineages, until });
        let is_fenced = true;
        // The attempt never queues, so it needs no queue position.
        let since = 0;

        let slot = self.quorum.ticket_slot(key).await;
        match attempt(&self.quorum, key, is_fenced, params, since, mode, slot).await {
            Ok(mut granted) => {
                // The claim tracks the keys that this attempt has taken over. Releasing it would undo the
                // takeover and restore the detached lock. `keep` disables that, because the ticket is used up.
                granted.claim.keep();
                self.quorum.end_ticket(key, ticket.id, lineages);
                Ok(self.hold(granted, params, resource))
            }
            // Too few nodes still have the detached lock for any retry to succeed.
            Err(error) if error.nodes().is_some_and(is_gone) => {
                self.quorum.end_ticket(key, ticket.id, lineages);
                Err(ResumeError::Gone)
            }
            Err(error) => Err(error.into()),
        }
    }
}
