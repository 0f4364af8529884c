//! One owner's claim on a lock, from its first request to its release. Only this module creates or
//! extends a validity, and only from recorded [votes](super::votes).
//!
//! | From | Call | To |
//! |---|---|---|
//! | `Acquiring` | [`stop_voting`](LeaseState::stop_voting) | `Confirming` |
//! | `Confirming` | [`grant`](LeaseState::grant) | `Held` |
//! | `Held` | [`extend`](LeaseState::extend) | `Held` |
//! | `Held` | [`lose`](LeaseState::lose) | `Lost` |
//! | `Held` | [`start_detaching`](LeaseState::start_detaching) | `Detaching` |
//! | Any | [`release`](LeaseState::release) | `Released` |
//!
//! Invariants:
//!
//! 1. A lease is only valid in `Held`, and only until a time at which a quorum of its votes counts.
//! 2. Its validity has no gaps. It only moves forward, and never past `max_hold`.
//! 3. Votes are only requested in `Acquiring`, because each request can give one away.
//! 4. The votes that determine the token also determine the first validity. Only a quorum of
//!    unexpired votes is certain to include a node that stored the previous holder's token.
//! 5. Only unexpired votes confirm the token. Any other node may have lost its counter, and been
//!    readmitted with a floor from before the others were raised.

use std::time::Duration;

use super::{
    fencing,
    request::{Ended, HeldVote, Purpose, Reply, Request, Stamp},
    votes::Votes,
};
use crate::{
    backend::redis::protocol::{Operation, Polling},
    runtime::Moment,
    types::{
        FencingToken, Key, LockParams, NodeFailure, OwnerId, TicketId, millis,
        validity::{valid_for, valid_until},
    },
};

/// What a node does with an acquire request if another owner has the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfHeld {
    Refuse,
    /// Refuse the request, which its caller will repeat.
    Poll,
    /// Queue the request for a hand-off.
    Queue,
    /// Refuse the request, but also queue it. Its caller finds a hand-off by repeating it.
    BreakTie,
    /// Refuse the request, and remove the queue entry of an earlier [`BreakTie`](Self::BreakTie).
    LeaveTie,
}

impl IfHeld {
    const fn polling(self) -> Option<Polling> {
        match self {
            Self::Refuse | Self::Queue => None,
            Self::Poll => Some(Polling::Wait),
            Self::BreakTie => Some(Polling::BreakTie),
            Self::LeaveTie => Some(Polling::LeaveTie),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeasePhase {
    /// The owner is collecting votes.
    Acquiring,
    /// The validity and the token are chosen, but a quorum may not store the token yet.
    Confirming,
    /// The lock may be renewed until its validity ends.
    Held,
    /// The lock is lost, but keeps its keys.
    Lost,
    /// The keys are being replaced with a detached lock.
    Detaching,
    /// The keys may be deleted.
    Released { was_lost: bool },
}

#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct LeaseState {
    key: Key,
    owner: OwnerId,
    is_fenced: bool,
    phase: LeasePhase,
    votes: Votes,
    token: Option<FencingToken>,
    valid_until: Moment,
    /// When `max_hold` is reached.
    hold_until: Moment,
}

/// Acquisition.
impl LeaseState {
    /// Starts an attempt. No other attempt may use `owner`.
    pub(crate) fn new(key: Key, owner: OwnerId, nodes: usize, is_fenced: bool) -> Self {
        debug_assert!(nodes > 0, "a quorum needs a node");
        Self {
            key,
            owner,
            is_fenced,
            phase: LeasePhase::Acquiring,
            votes: Votes::new(nodes),
            token: None,
            valid_until: Moment::ORIGIN,
            hold_until: Moment::NEVER,
        }
    }

    /// Requests a node's vote. Any earlier vote of that node stops counting.
    pub(crate) fn request_vote(
        &mut self,
        node: usize,
        if_held: IfHeld,
        params: &LockParams,
        now: Moment,
    ) -> Option<Request> {
        let waits = matches!(if_held, IfHeld::Queue | IfHeld::BreakTie | IfHeld::LeaveTie);
        let (number, stamp) = self.next_vote(node, waits, params, now)?;
        let operation = Operation::Acquire {
            key: self.key.clone(),
            owner: self.owner,
            ttl_ms: millis(params.ttl),
            idle_ms: self.idle_ms(params),
            // A node only queues requests that have a sequence number.
            number: if waits { number } else { 0 },
            polling: if_held.polling(),
        };
        Some(Request { operation, stamp, vote: None })
    }

    /// Requests a node's vote in exchange for a detached lock, which it stored in `lineage`.
    pub(crate) fn request_resumption(
        &mut self,
        node: usize,
        lineage: u64,
        params: &LockParams,
        now: Moment,
    ) -> Option<Request> {
        let (_, stamp) = self.next_vote(node, false, params, now)?;
        let operation = Operation::Resume {
            key: self.key.clone(),
            owner: self.owner,
            ttl_ms: millis(params.ttl),
            idle_ms: params.idle_ms,
            lineage,
        };
        Some(Request { operation, stamp, vote: None })
    }

    /// Starts a request for a vote, whose validity counts from now. Returns its sequence number and stamp.
    fn next_vote(
        &mut self,
        node: usize,
        waits: bool,
        params: &LockParams,
        now: Moment,
    ) -> Option<(u32, Stamp)> {
        if self.phase != LeasePhase::Acquiring {
            return None;
        }
        let number = self.votes.request(node, waits)?;
        debug_assert_eq!(self.votes.until(node), Moment::ORIGIN, "a request gives the vote up");
        let until = valid_until(now, params.ttl, params.drift);
        Some((number, self.stamp(node, now, Purpose::Vote { number, until })))
    }

    /// Records the reply to a request for a vote. Returns `false` if it is stale.
    pub(crate) fn record_vote(&mut self, reply: &Reply) -> bool {
        self.accepts(reply) && self.votes.record_vote(reply)
    }

    /// Marks the nodes that have not replied to a request for their vote as failed.
    pub(crate) fn give_up(&mut self, failure: &NodeFailure) {
        self.votes.give_up(failure);
    }

    /// Chooses the validity and the token from the votes so far (invariant 4).
    pub(crate) fn stop_voting(&mut self) {
        if self.phase != LeasePhase::Acquiring {
            return;
        }
        debug_assert!(self.token.is_none(), "invariant 4: the token is chosen once");
        self.phase = LeasePhase::Confirming;
        self.valid_until = self.votes.quorum_until();
        if self.is_fenced {
            self.token = fencing::token(&self.votes.tokens(None, Moment::ORIGIN));
        }
    }

    /// Returns a request for each node whose counter is below the token.
    pub(crate) fn request_raises(&self, params: &LockParams, now: Moment) -> Vec<Request> {
        if self.phase != LeasePhase::Confirming {
            return Vec::new();
        }
        let Some(token) = self.token else { return Vec::new() };

        // No vote has expired at the origin of time, so this includes every node that has granted.
        let node_tokens = self.votes.tokens(self.token, Moment::ORIGIN);
        let nodes_to_raise = fencing::to_raise(&node_tokens, token);

        let mut requests = Vec::with_capacity(nodes_to_raise.len());
        for node in nodes_to_raise {
            let operation = Operation::Raise {
                key: self.key.clone(),
                owner: self.owner,
                idle_ms: params.idle_ms,
                token,
            };
            let stamp = self.stamp(node, now, Purpose::Raise);
            requests.push(Request { operation, stamp, vote: None });
        }
        requests
    }

    pub(crate) fn record_raise(&mut self, reply: &Reply) {
        if self.accepts(reply) {
            self.votes.record_raise(reply);
        }
    }

    /// Whether a quorum has issued the token or been raised to it, even if its votes have expired since.
    pub(crate) fn is_token_confirmed(&self) -> bool {
        self.is_token_confirmed_at(Moment::ORIGIN)
    }

    fn is_token_confirmed_at(&self, time: Moment) -> bool {
        let Some(token) = self.token else { return false };
        fencing::is_confirmed(&self.votes.tokens(self.token, time), token)
    }

    /// Makes the owner the holder, and returns the start of its validity.
    ///
    /// Returns `None` if the token is unconfirmed, or the validity or `max_hold` is used up.
    pub(crate) fn grant(&mut self, params: &LockParams, now: Moment) -> Option<Moment> {
        if self.phase != LeasePhase::Confirming {
            return None;
        }
        if self.is_fenced && !self.is_token_confirmed_at(now) {
            return None;
        }

        let started = self.valid_until.before(valid_for(params.ttl, params.drift));
        self.hold_until = params.max_hold.map_or(Moment::NEVER, |max_hold| started.plus(max_hold));
        self.valid_until = self.valid_until.min(self.hold_until);
        if self.has_expired(now) {
            return None;
        }
        debug_assert!(
            self.valid_until <= self.votes.quorum_until(),
            "invariant 1: a quorum backs it"
        );
        debug_assert_eq!(self.token.is_some(), self.is_fenced, "exactly a fenced lock has a token");
        self.phase = LeasePhase::Held;
        Some(started)
    }
}

/// Renewal, and the end of the lease.
impl LeaseState {
    /// Renews the key on one node, unless the lease has ended or expired.
    ///
    /// A vote that still counts is extended. Any other must be granted again, by an admitted node.
    pub(crate) fn request_renewal(
        &self,
        node: usize,
        params: &LockParams,
        now: Moment,
    ) -> Option<Request> {
        if !self.is_valid(now) {
            return None;
        }
        let key = self.key.clone();
        let owner = self.owner;
        let ttl_ms = millis(params.ttl);
        let idle_ms = self.idle_ms(params);
        let token = self.token.unwrap_or(FencingToken::new(0));
        let until = valid_until(now, params.ttl, params.drift);

        let vote_until = self.votes.until(node);
        if now < vote_until {
            return Some(Request {
                operation: Operation::Extend { key, owner, ttl_ms },
                stamp: self.stamp(node, now, Purpose::Extension { until }),
                vote: Some(HeldVote { until: vote_until, idle_ms, token }),
            });
        }
        Some(Request {
            operation: Operation::Refill { key, owner, ttl_ms, idle_ms, token },
            stamp: self.stamp(node, now, Purpose::Refill { until }),
            vote: None,
        })
    }

    /// Records the reply to a renewal, which has arrived by `now`.
    pub(crate) fn record_renewal(&mut self, reply: &Reply, now: Moment) {
        if self.accepts(reply) {
            debug_assert!(reply.stamp.sent <= now, "a reply follows its request");
            self.votes.record_renewal(reply, now);
        }
    }

    /// Extends the validity as far as a quorum of the votes and `max_hold` allow. An expired lease
    /// stays expired.
    pub(crate) fn extend(&mut self, now: Moment) {
        if self.is_valid(now) {
            let backed_until = self.votes.quorum_until().min(self.hold_until);
            self.valid_until = self.valid_until.max(backed_until);
            debug_assert!(self.valid_until <= self.hold_until, "invariant 2: max_hold ends it");
        }
    }

    /// Makes all later requests those of a reader. A node converts its key when it receives one.
    pub(crate) fn downgrade(&mut self) {
        self.key = self.key.for_reader();
    }

    /// Ends a held lease as lost.
    pub(crate) fn lose(&mut self) {
        if self.is_held() {
            self.phase = LeasePhase::Lost;
        }
    }

    /// Ends a valid lease, so that its keys can be replaced. Returns `false` if it is not valid.
    pub(crate) fn start_detaching(&mut self, now: Moment) -> bool {
        let is_valid = self.is_valid(now);
        if is_valid {
            self.phase = LeasePhase::Detaching;
        }
        is_valid
    }

    /// Requests that one node replace the key with a detached lock, if its vote still counts. Any
    /// other key may have arrived after another client held the lock.
    pub(crate) fn request_detachment(
        &self,
        node: usize,
        ticket: TicketId,
        keep_for: Duration,
        now: Moment,
    ) -> Option<Request> {
        if self.phase != LeasePhase::Detaching || now >= self.votes.until(node) {
            return None;
        }
        let operation = Operation::Detach {
            key: self.key.clone(),
            owner: self.owner,
            ticket: ticket.owner(),
            keep_ms: millis(keep_for),
        };
        Some(Request { operation, stamp: self.stamp(node, now, Purpose::Other), vote: None })
    }

    /// Ends the attempt or lease, so that its keys can be released.
    pub(crate) fn release(&mut self) -> Ended {
        self.phase = LeasePhase::Released { was_lost: self.is_lost() };
        debug_assert!(self.remaining(Moment::ORIGIN).is_zero(), "a lease ends before its release");
        Ended { key: self.key.clone(), owner: self.owner }
    }
}

/// Queries.
impl LeaseState {
    /// Returns how long the holder may rely on the lock.
    pub(crate) fn remaining(&self, now: Moment) -> Duration {
        if self.is_held() { self.valid_until.since(now) } else { Duration::ZERO }
    }

    /// Whether the lease has neither ended nor expired.
    pub(crate) fn is_valid(&self, now: Moment) -> bool {
        self.is_held() && !self.has_expired(now)
    }

    pub(crate) fn has_expired(&self, now: Moment) -> bool {
        now >= self.valid_until
    }

    /// Whether the lease was granted and has not ended. Its validity may have expired unnoticed.
    pub(crate) fn is_held(&self) -> bool {
        self.phase == LeasePhase::Held
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.phase, LeasePhase::Lost | LeasePhase::Released { was_lost: true })
    }

    pub(crate) fn is_released(&self) -> bool {
        matches!(self.phase, LeasePhase::Released { .. })
    }

    pub(crate) fn phase(&self) -> LeasePhase {
        self.phase
    }

    /// Returns the end of the validity, even if the lease has ended earlier.
    pub(crate) fn valid_until(&self) -> Moment {
        self.valid_until
    }

    /// Returns when `max_hold` is reached.
    pub(crate) fn hold_until(&self) -> Moment {
        self.hold_until
    }

    /// Returns the token of a fenced lock while it is held.
    pub(crate) fn token(&self) -> Option<FencingToken> {
        if self.is_held() { self.token } else { None }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    pub(crate) fn owner(&self) -> OwnerId {
        self.owner
    }

    pub(crate) fn votes(&self) -> &Votes {
        &self.votes
    }

    fn accepts(&self, reply: &Reply) -> bool {
        reply.stamp.owner == self.owner && !reply.lacks_confirmation()
    }

    fn stamp(&self, node: usize, sent: Moment, purpose: Purpose) -> Stamp {
        Stamp { owner: self.owner, node, sent, purpose }
    }

    /// Returns the TTL of the fencing counter. Zero requests an unfenced lock.
    fn idle_ms(&self, params: &LockParams) -> u64 {
        if self.is_fenced { params.idle_ms } else { 0 }
    }
}
