//! States the invariants of `docs/audit.md`, and builds the core's types for the drivers' tests.

mod decode;
mod fencing;
mod gate;
mod lease;
#[path = "../../../../../tests/models/queue/mod.rs"]
mod queue_model;
mod reuse;
#[path = "../../../../../tests/models/reuse.rs"]
mod reuse_model;
mod tally;
mod waiters;

use std::time::Duration;

use super::{
    request::{HeldVote, Stamp},
    reuse::Reuse,
    *,
};
use crate::{
    backend::redis::protocol::{FleetKeys, Marker, Operation},
    runtime::Moment,
    types::{
        Answer, ClockDrift, Defaults, FencingToken, Key, LockOptions, LockParams, Outcome, OwnerId,
    },
};

const RUN_ID: &str = "process";
const OWNER: OwnerId = OwnerId::of_bits(1);

fn at(seconds: u64) -> Moment {
    Moment::ORIGIN.plus(Duration::from_secs(seconds))
}

/// Returns parameters under which each vote counts for exactly `ttl_s` seconds.
fn params(ttl_s: u64) -> LockParams {
    let options = LockOptions::new().ttl(Duration::from_secs(ttl_s));
    let drift = ClockDrift::new(0, Duration::ZERO);
    LockParams { drift, ..Defaults::default().params(options).unwrap() }
}

fn unfenced(nodes: usize) -> LeaseState {
    LeaseState::new(Key::new("k"), OWNER, nodes, false)
}

fn marker(id: &str) -> Marker {
    Marker { id: id.to_owned(), ..Marker::blank() }
}

fn admitted(id: &str) -> MarkerId {
    MarkerId::admitted(&marker(id), &FleetKeys::with_prefix(""))
}

/// Returns a permission for TTLs of up to 10 s.
fn permission(marker_id: Option<MarkerId>) -> Permission {
    Permission { run_id: RUN_ID.to_owned(), longest_ms: 10_000, marker_id, reuse: None }
}

fn gate(marker_id: Option<MarkerId>) -> Gate {
    let mut gate = Gate::new(0);
    gate.update(Some(permission(marker_id)));
    gate
}

/// Returns the gate of a shard whose latest verdict was at 1 s.
fn sharded_gate(marker_id: Option<MarkerId>) -> Gate {
    let reuse = Some(Reuse::new(at(1), ClockDrift::default()));
    let mut gate = Gate::new(0);
    gate.update(Some(Permission { reuse, ..permission(marker_id) }));
    gate
}

impl AdmittedId {
    pub(crate) fn named(id: &str) -> Self {
        gate(Some(admitted(id))).admitted_id(RUN_ID).unwrap().clone()
    }
}

impl Cleared {
    pub(crate) fn unchecked(operation: Operation, marker_id: Option<MarkerId>) -> Self {
        Self { operation, stamp: Stamp::unrecorded(0), marker_id }
    }
}

impl Request {
    /// Returns a request for node 0. An extension continues a vote that counts `until` then.
    pub(crate) fn unchecked(operation: Operation, until: Moment) -> Self {
        let vote = HeldVote { until, idle_ms: 0, token: FencingToken::new(0) };
        let vote = matches!(operation, Operation::Extend { .. }).then_some(vote);
        Self { operation, stamp: Stamp::unrecorded(0), vote }
    }

    pub(crate) fn answered(&self, outcome: Outcome) -> Reply {
        self.stamp.answered(outcome)
    }
}

impl Stamp {
    /// Returns the reply of a server that is the master.
    fn answered(self, outcome: Outcome) -> Reply {
        self.reply(outcome).confirmed(Ok(()))
    }
}
