//! Decides which requests a driver may send to its node, and which marker ID accompanies them.
//!
//! A node executes a vote only if the request names its current marker. That check does not depend on
//! the marker's state, so the two kinds of marker ID must not be confused:
//!
//! - An [`AdmittedId`] allows any vote, and lets a release hand the lock off.
//! - A [`WaitingId`] only accompanies an extension, and the refill that *reclaims* its vote.
//!
//! A node has at most one unexpired vote per lock, and grants nothing under a waiting marker. If the
//! holder's vote outlasts the writing of that marker, restoring the key therefore continues the
//! vote, however late the request runs. An owner reclaims only until the node has confirmed its key
//! in that quarantine, so that a later deletion stands.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use super::{
    request::{Ended, HeldVote, Reply, Request, Stamp},
    reuse::{Reuse, add_margin},
    waiters::Waiters,
};
use crate::{
    backend::redis::protocol::{ExpectedMarker, FleetKeys, Marker, Operation},
    runtime::Moment,
    types::{Outcome, OwnerId},
};

/// The ID of a marker under which the node may vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AdmittedId(Arc<ExpectedMarker>);

/// The ID of a quarantine's marker, under which holders may reclaim their votes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitingId(Arc<ExpectedMarker>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MarkerId {
    Admitted(AdmittedId),
    Waiting(WaitingId),
}

impl AdmittedId {
    /// Returns the form in which a batch presents the ID.
    pub(crate) fn expected(&self) -> &ExpectedMarker {
        &self.0
    }
}

impl MarkerId {
    pub(super) fn admitted(marker: &Marker, keys: &FleetKeys) -> Self {
        Self::Admitted(AdmittedId(Arc::new(marker.to_expected(keys))))
    }

    pub(super) fn waiting(marker: &Marker, keys: &FleetKeys) -> Self {
        let expected = ExpectedMarker { keys: keys.clone(), mark: marker.waiting_mark() };
        Self::Waiting(WaitingId(Arc::new(expected)))
    }
}

/// What a node's marker allows. Only [`admission`](super::admission) creates one.
#[derive(Debug)]
pub(crate) struct Permission {
    /// The server process that has the marker.
    pub(super) run_id: String,
    /// The longest TTL that a quarantine would wait out.
    pub(super) longest_ms: u64,
    /// `None` if the node may only extend the keys that it has.
    pub(super) marker_id: Option<MarkerId>,
    /// Set on a shard.
    pub(super) reuse: Option<Reuse>,
}

/// An operation that may be sent. Drivers send nothing else on a lock.
#[derive(Debug)]
pub(crate) struct Cleared {
    pub(super) operation: Operation,
    pub(super) stamp: Stamp,
    /// Set for a vote, and for an extension if the marker is known.
    pub(super) marker_id: Option<MarkerId>,
}

/// An operation that has been passed to a connection. Only this turns a response into a reply that
/// a lease records, and only once.
#[derive(Debug)]
pub(crate) struct Sent(Stamp);

impl Sent {
    pub(crate) fn answered(self, outcome: Outcome) -> Reply {
        self.0.reply(outcome)
    }
}

impl Cleared {
    pub(crate) fn operation(&self) -> &Operation {
        &self.operation
    }

    pub(crate) fn into_sent(self) -> (Operation, Sent) {
        (self.operation, Sent(self.stamp))
    }

    pub(crate) fn marker_id(&self) -> Option<&MarkerId> {
        self.marker_id.as_ref()
    }

    /// Returns the marker ID to send: the operation's own, or else the node's current one.
    pub(crate) fn expected<'a>(
        &'a self,
        current: Option<&'a AdmittedId>,
    ) -> Option<&'a ExpectedMarker> {
        match &self.marker_id {
            Some(MarkerId::Admitted(AdmittedId(own)) | MarkerId::Waiting(WaitingId(own))) => {
                Some(own)
            }
            None => current.map(AdmittedId::expected),
        }
    }

    /// Whether the operation can join a batch that is sent with the marker ID `current`.
    pub(crate) fn may_join(&self, current: &AdmittedId) -> bool {
        match &self.marker_id {
            Some(MarkerId::Admitted(own)) => own == current,
            Some(MarkerId::Waiting(_)) => false,
            None => self.operation.owner().is_some(),
        }
    }
}

/// One node's current permission.
#[derive(Debug)]
pub(crate) struct Gate {
    /// The node's index.
    node: usize,
    permission: Option<Permission>,
    /// The latest quarantine, even if it is no longer current.
    quarantine: Option<WaitingId>,
    /// Owners whose key the node has confirmed in that quarantine. If it is missing now, it was
    /// deleted. The set outlasts a reconnection.
    confirmed: BTreeSet<OwnerId>,
}

impl Gate {
    pub(crate) fn new(node: usize) -> Self {
        Self { node, permission: None, quarantine: None, confirmed: BTreeSet::new() }
    }

    /// Returns the node's index.
    pub(crate) fn node(&self) -> usize {
        self.node
    }

    /// Replaces the permission with that of a new verdict.
    pub(crate) fn update(&mut self, permission: Option<Permission>) {
        let marker_id = permission.as_ref().and_then(|permission| permission.marker_id.as_ref());
        if let Some(MarkerId::Waiting(waiting)) = marker_id
            && self.quarantine.as_ref() != Some(waiting)
        {
            self.quarantine = Some(waiting.clone());
            self.confirmed.clear();
        }
        self.permission = permission;
    }

    /// Stops all requests that set a TTL, until the next verdict.
    pub(crate) fn close(&mut self) {
        self.permission = None;
    }

    /// Stops votes and reclaims, until the next verdict.
    pub(crate) fn revoke_marker_id(&mut self) {
        if let Some(permission) = &mut self.permission {
            permission.marker_id = None;
        }
    }

    /// Returns the marker ID that votes and extensions name.
    pub(crate) fn marker_id(&self) -> Option<&MarkerId> {
        self.permission.as_ref()?.marker_id.as_ref()
    }

    pub(crate) fn is_admitted(&self) -> bool {
        matches!(self.marker_id(), Some(MarkerId::Admitted(_)))
    }

    /// Returns the marker ID for releases and batches on a connection to the process `run_id`.
    pub(crate) fn admitted_id(&self, run_id: &str) -> Option<&AdmittedId> {
        let Some(MarkerId::Admitted(admitted)) = self.marker_id() else { return None };
        self.applies_to(run_id).then_some(admitted)
    }

    /// A restarted server can have an admitted marker from a snapshot, without the later locks.
    fn applies_to(&self, run_id: &str) -> bool {
        self.permission.as_ref().is_none_or(|permission| permission.run_id == run_id)
    }

    /// Returns the longest TTL in milliseconds that may be requested, or `None` if none may.
    pub(super) fn longest_ms(&self) -> Option<u64> {
        self.permission.as_ref().map(|permission| permission.longest_ms)
    }

    /// Whether the marker covers the operation's TTL and, if it is a vote, admits the node.
    pub(crate) fn allows(&self, operation: &Operation) -> bool {
        let is_covered = operation.ttl_ms().is_none_or(|ttl_ms| self.longest_ms() >= Some(ttl_ms));
        is_covered && (!operation.is_grant() || self.is_admitted())
    }

    /// Clears a request for a connection to the process `run_id`, and records it if it is a waiter's.
    pub(crate) fn clear<T: Clone>(
        &self,
        request: Request,
        run_id: &str,
        waiters: &mut Waiters<T>,
        reply_to: &T,
    ) -> Option<Cleared> {
        let Request { mut operation, stamp, vote } = request;
        if stamp.node != self.node || !self.applies_to(run_id) {
            return None;
        }
        if !self.allows(&operation) || waiters.is_in_doubt(&operation) {
            return None;
        }

        if let Some((owner, number)) = operation.waiter() {
            waiters.enter(owner, number, stamp, reply_to.clone());
        }
        let names_marker = operation.is_grant() || vote.is_some();
        let marker_id = if names_marker { self.marker_id().cloned() } else { None };
        debug_assert!(
            !operation.is_grant() || matches!(marker_id, Some(MarkerId::Admitted(_))),
            "a vote names an admitted marker"
        );
        self.cover_reuse(&mut operation);
        Some(Cleared { operation, stamp, marker_id })
    }

    fn reuse(&self) -> Option<Reuse> {
        self.permission.as_ref()?.reuse
    }

    fn cover_reuse(&self, operation: &mut Operation) {
        if self.reuse().is_some() {
            add_margin(operation);
        }
    }

    /// Whether the reply to `operation` needs no confirmation of its own.
    ///
    /// `latest_round` returns the time, and the age of the master's latest confirmation, read in
    /// that order.
    pub(crate) fn may_reuse(
        &self,
        operation: &Operation,
        latest_round: impl FnOnce() -> Option<(Moment, Duration)>,
    ) -> bool {
        let Some(reuse) = self.reuse() else { return false };
        let Some((now, age)) = latest_round() else { return false };
        let round_started = now.before(age);
        reuse.covers(operation, round_started, now)
    }

    /// Returns a release, which needs no permission. Unless `keep_ms` is 0, it restores a detached lock.
    pub(crate) fn release(&self, ended: Ended, keep_ms: u64) -> Cleared {
        let Ended { key, owner } = ended;
        let operation = if keep_ms > 0 {
            Operation::Undo { key, owner, keep_ms }
        } else {
            Operation::Release { key, owner }
        };
        Cleared { operation, stamp: Stamp::unrecorded(self.node), marker_id: None }
    }

    pub(crate) fn ping(&self, nonce: u64) -> Cleared {
        let operation = Operation::Ping { nonce };
        Cleared { operation, stamp: Stamp::unrecorded(self.node), marker_id: None }
    }

    /// Returns the refill that restores the vote of `extension`, after it found no key under `sent_with`.
    pub(crate) fn reclaim(
        &self,
        extension: &Request,
        sent_with: &MarkerId,
        now: Moment,
    ) -> Option<Cleared> {
        let Operation::Extend { key, owner, ttl_ms } = extension.operation.clone() else {
            return None;
        };
        let vote = extension.vote?;
        let stamp = extension.stamp;

        // The node must still be in the quarantine that the extension named.
        let is_same_quarantine =
            matches!(sent_with, MarkerId::Waiting(_)) && self.marker_id() == Some(sent_with);
        if !is_same_quarantine {
            return None;
        }

        // Only a vote that still counts can be continued.
        if now >= vote.until {
            return None;
        }

        // A key that the node has confirmed in this quarantine was deleted since, and stays deleted.
        if self.confirmed.contains(&owner) {
            return None;
        }

        debug_assert_eq!(stamp.node, self.node, "a vote is reclaimed on its own node");
        let HeldVote { idle_ms, token, .. } = vote;
        let mut operation = Operation::Refill { key, owner, ttl_ms, idle_ms, token };
        self.cover_reuse(&mut operation);
        Some(Cleared { operation, stamp, marker_id: Some(sent_with.clone()) })
    }

    /// Records that the node has the owner's key.
    pub(crate) fn confirm(&mut self, owner: OwnerId) {
        if let Some(MarkerId::Waiting(waiting)) = self.marker_id() {
            debug_assert_eq!(
                self.quarantine.as_ref(),
                Some(waiting),
                "the set is of this quarantine"
            );
            self.confirmed.insert(owner);
        }
    }

    /// Discards the state of an owner that has been released.
    pub(crate) fn released(&mut self, ended: &Ended) {
        self.confirmed.remove(&ended.owner);
    }
}
