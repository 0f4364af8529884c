//! An exhaustive model check of the fencing protocol over all interleavings.
//!
//! The model calls the production functions in [`super`] and the node model in [`counters`] through
//! [`Protocol`]. Each broken variant replaces one function or removes one assumption.
//!
//! To print the state counts and counterexamples, run
//! `cargo test --release --lib fencing::model -- --include-ignored --nocapture`.
//!
//! # Why the order holds
//!
//! Suppose attempt X acquired the lock with token t. Then every node in some quorum W confirmed t
//! while X held its lock key. From then on, that node's counter is at least t; if the counter
//! expires, its `max` still is.
//!
//! *Order.* Suppose Y starts after X acquired. Y's token is the largest number in a quorum of
//! grants. That quorum shares a node with W, whose grant exceeds t, so Y's token exceeds t.
//!
//! *Order of holders.* A waiter Y can start before X acquires, and keep a grant from that time. Y
//! only holds the lock if a quorum of the grants that determined its token is unexpired when the
//! token is confirmed. One of those nodes is in W, and has had Y's key since its grant. It therefore
//! confirmed t before that grant. A grant that arrives after the token was chosen gives no such
//! bound, and must not count towards validity.
//!
//! *Uniqueness.* Suppose X and Y both acquired with t. Their quorums share a node, which they
//! locked in turn. That node had already confirmed t when it granted the later attempt, so it
//! granted a number above t and rejected a raise to t. It therefore cannot have confirmed t for
//! both.
//!
//! *Data loss.* A node that lost state is quarantined until every attempt that it granted has
//! succeeded or can no longer succeed. This is the only timing assumption. Its floor is then set to
//! the largest `max` among enough other nodes to intersect every quorum, and it grants only above
//! that floor. The floor is included in its own `max`; otherwise two successive data losses could
//! lose a token.
//!
//! # What is modelled
//!
//! - Requests and replies can be delayed arbitrarily or lost. Messages between one attempt and one
//!   node stay in order.
//! - A lock key can expire at any time. This needs no separate step: any acquire may find the lock
//!   free.
//! - An attempt succeeds as soon as a quorum confirms, before the client receives the replies. This
//!   is the strictest choice for ordering later attempts.
//! - Holders repair keys at any time, counters expire, and other resources raise `max`. A crash
//!   loses all, some or none of a node's acknowledged writes.
//!
//! Not modelled: time, the admission protocol, counter overflow, more than 3 attempts or 2 faults,
//! and the clock-derived floor. `tests/redis/backend/protocol/differential.rs` covers the Lua scripts.

mod counters;
mod state;
mod steps;
mod words;
mod checks;

use self::counters::{AtLimit, Counters};
use crate::types::fencing_token::FencingToken;

/// The index of an attempt, which also serves as its owner ID.
type Attempt = u8;
type Node = Counters<Attempt>;
type Step<Arguments, Answer> = fn(&mut Node, Arguments) -> Result<Answer, AtLimit>;

/// The protocol functions that a variant can replace.
#[derive(Clone, Copy, Debug)]
struct Protocol {
    acquire: Step<Attempt, Option<FencingToken>>,
    raise: Step<(Attempt, FencingToken), bool>,
    repair: Step<(Attempt, FencingToken), bool>,
    admit: fn(&mut Node, u64),
    /// Returns the candidate tokens, or none if there are too few grants.
    tokens: fn(&[Option<FencingToken>]) -> Vec<FencingToken>,
    to_raise: fn(&[Option<FencingToken>], FencingToken) -> Vec<usize>,
    is_confirmed: fn(&[Option<FencingToken>], FencingToken) -> bool,
    floor: fn(u64, &[Option<u64>]) -> Option<u64>,
}

const PRODUCTION: Protocol = Protocol {
    acquire: Counters::acquire,
    raise: |node, (owner, token)| node.raise(&owner, token),
    repair: |node, (owner, token)| node.repair(owner, token),
    admit: Counters::admit,
    tokens: |grants| super::token(grants).into_iter().collect(),
    to_raise: super::to_raise,
    is_confirmed: super::is_confirmed,
    floor: super::floor,
};

/// A protocol and the faults to check it under.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each flag enables an independent fault")]
struct Variant {
    name: &'static str,
    protocol: Protocol,
    /// Raises are sent only to nodes whose grants arrived before the token was chosen.
    asks_first_quorum_only: bool,
    /// An acquire may be executed a second time, with the same owner.
    resent: bool,
    /// Other requests can execute between setting the lock and incrementing the counter.
    torn: bool,
    /// Holders can repair their lock keys at any time, repeatedly.
    refills: bool,
    /// Counters can expire while the node keeps its `max`.
    counters_vanish: bool,
    /// Other resources of the node are acquired, which raises its `max`.
    other_resources: bool,
    crash: Option<Crash>,
    /// The votes that make a lock valid. `None` omits validity, which keeps the state space small.
    validity: Option<ValidVotes>,
    /// The number of tokens that `max` reserves at a time.
    step: u64,
    /// The total budget for expired counters, grants for other resources, and crashes.
    faults: u8,
}

/// The unexpired votes of which a holder needs a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValidVotes {
    /// Those from which the token was chosen, as in production.
    OfToken,
    /// Also those that arrive during the raise.
    All,
}

/// How a node crashes and recovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Crash {
    disk: Disk,
    back: Back,
}

/// The state that survives a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disk {
    Empty,
    /// The state at the last disk sync (`everysec` or snapshots).
    Stale,
    EmptyOrStale,
    /// All acknowledged writes (`always`). Replies wait for the disk sync.
    Durable,
}

/// When a crashed node is readmitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Back {
    /// Immediately.
    AtOnce,
    /// After reading a floor from other nodes, without quarantine.
    Reads,
    /// After a quarantine that outlasts all attempts it granted.
    Waits,
    /// After reading a floor and then completing the quarantine.
    ReadsThenWaits,
    /// After completing the quarantine and then reading a floor.
    WaitsThenReads,
}

impl Variant {
    /// Returns the production protocol with message delay, message loss and lock expiry.
    const fn production(name: &'static str) -> Self {
        Self {
            name,
            protocol: PRODUCTION,
            asks_first_quorum_only: false,
            resent: false,
            torn: false,
            refills: false,
            counters_vanish: false,
            other_resources: false,
            crash: None,
            validity: None,
            step: 1,
            faults: 0,
        }
    }

    /// Returns a variant with a modified protocol.
    const fn with(name: &'static str, protocol: Protocol) -> Self {
        Self { protocol, ..Self::production(name) }
    }

    /// Returns the production protocol with one crash.
    const fn crash(name: &'static str, disk: Disk, back: Back) -> Self {
        Self { crash: Some(Crash { disk, back }), faults: 1, ..Self::production(name) }
    }
}
