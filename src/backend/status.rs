//! How a node is, as users see it: at one moment, and from one moment to the next.

use std::{
    collections::VecDeque,
    fmt, mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::{FutureExt, future::select_all};
use tokio::{sync::watch, time::Instant};

use super::capacity::{Class, InFlight};
use crate::types::node::{NodeFailure, NodeName};

/// Whether a node is asked for its vote, and why not.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeState {
    /// No attempt to connect has ended yet.
    Connecting,
    /// Connected, and looked at to see whether it may vote. Not asked yet.
    Joining,
    /// Connected and answering: it is asked.
    Voting,
    /// Connected, but first the releases that it missed have to be answered. Not asked.
    CatchingUp,
    /// Connected, but it may have forgotten what it granted: it is not asked for a vote until nothing
    /// that it can have forgotten is held any more.
    Quarantined {
        /// The end of its wait; `None` when it waits for other nodes, or for an end to what keeps the
        /// node from being looked at or written to.
        until: Option<Instant>,
        /// Why it has to wait.
        why: String,
    },
    /// Connected, but it cannot be a node. Not asked for a vote; it is looked at again and again.
    Refused {
        /// Why not.
        why: String,
    },
    /// A command was not answered in time: the node seems frozen. Not asked until it answers.
    Unresponsive,
    /// There is no connection; attempts go on. Not asked.
    Unreachable {
        /// What the last attempt or the last connection ended with.
        cause: NodeFailure,
    },
    /// The `Locker` was shut down.
    ShutDown,
}

impl NodeState {
    /// Why a node in this state is not asked for this; `None` if it is.
    ///
    /// A grant needs a node that has been admitted; that a key is still ours every node can say.
    pub(super) fn unavailable(&self, is_grant: bool) -> Option<NodeFailure> {
        let is_unadmitted: bool =
            matches!(self, Self::Joining | Self::Quarantined { .. } | Self::Refused { .. });
        if is_unadmitted && !is_grant { None } else { self.grant_failure() }
    }

    /// Why a node in this state cannot grant a lock; `None` if it can.
    pub(crate) fn grant_failure(&self) -> Option<NodeFailure> {
        let unreachable = |cause: &str| NodeFailure::Unreachable { cause: cause.to_owned() };
        match self {
            Self::Voting => None,
            Self::Quarantined { .. } | Self::Refused { .. } => {
                Some(NodeFailure::NotAdmitted { why: self.to_string() })
            }
            Self::Connecting => Some(unreachable("not connected yet")),
            Self::Joining => {
                Some(NodeFailure::NotAdmitted { why: "inspection in progress".to_owned() })
            }
            Self::CatchingUp => Some(unreachable(NodeFailure::CATCHING_UP)),
            Self::Unresponsive => Some(NodeFailure::Unresponsive),
            Self::Unreachable { cause } => Some(cause.clone()),
            Self::ShutDown => Some(NodeFailure::ShutDown),
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connecting => f.write_str("connecting"),
            Self::Joining => f.write_str("joining"),
            Self::Voting => f.write_str("voting"),
            Self::CatchingUp => f.write_str("catching up on pending releases"),
            Self::Quarantined { until: Some(until), why } => {
                let left = until.saturating_duration_since(Instant::now());
                write!(f, "quarantined for another {:.1} s: {why}", left.as_secs_f64())
            }
            Self::Quarantined { until: None, why } => write!(f, "quarantined: {why}"),
            Self::Refused { why } => write!(f, "refused: {why}"),
            Self::Unresponsive => f.write_str("not responding"),
            Self::Unreachable { cause } => cause.fmt(f),
            Self::ShutDown => f.write_str("shut down"),
        }
    }
}

/// What is known of one node, at one moment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node: `host:port`.
    pub node: NodeName,
    /// Whether it is asked for its vote.
    pub state: NodeState,
    /// Since when it is in a state of this kind. Another reason or another cause does not begin it anew:
    /// a node that is [`Unreachable`](NodeState::Unreachable) for one cause after the other is so since
    /// its connection ended. Read from tokio's clock, which stands still while the machine is suspended.
    pub since: Instant,
    /// How many replicas were attached to it when it was last looked at, which is every 5 s at the
    /// latest while it is connected; 0 before the first look. None should be one that may be promoted:
    /// it lacks the last locks.
    pub replicas: u32,
    /// Requests that are queued for it or awaiting its reply. Acquisitions, background renewals and other requests of
    /// holders are limited separately; this is the largest of the three counts.
    pub in_flight: usize,
    /// The bound on `in_flight`; above it a vote is *unknown: overloaded* at once.
    pub max_in_flight: usize,
    /// Releases that it has not answered yet.
    pub owed_releases: usize,
}

/// What a lane shows of its node, at one moment.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) state: NodeState,
    pub(super) since: Instant,
    pub(super) replicas: u32,
    /// It can be asked soon, and whoever asks may wait for that.
    is_opening: bool,
}

impl Snapshot {
    pub(super) fn new() -> Self {
        let (state, since) = (NodeState::Connecting, Instant::now());
        Self { state, since, replicas: 0, is_opening: false }
    }

    /// Why a node is not even to be queued for; `None` if it is.
    pub(super) fn unavailable(&self, is_grant: bool, class: Class) -> Option<NodeFailure> {
        let is_slow: bool = matches!(self.state, NodeState::Unresponsive | NodeState::CatchingUp);
        if is_slow && class == Class::Renewal {
            return None;
        }
        self.state.unavailable(is_grant).filter(|_| !self.is_opening)
    }

    /// What comes after this; `None` if it is the same.
    pub(super) fn then(&self, state: &NodeState, replicas: u32, is_opening: bool) -> Option<Self> {
        if self.state == *state && self.replicas == replicas && self.is_opening == is_opening {
            return None;
        }
        let is_same_kind = mem::discriminant(&self.state) == mem::discriminant(state);
        let since = if is_same_kind { self.since } else { Instant::now() };
        Some(Self { state: state.clone(), since, replicas, is_opening })
    }
}

/// Where a lane can be looked at. It goes on without anybody who looks, and ends all the same.
#[derive(Clone, Debug)]
pub(crate) struct StatusReceiver {
    pub(super) name: NodeName,
    pub(super) in_flight: Arc<InFlight>,
    pub(super) max_in_flight: usize,
    pub(super) pending_count: Arc<AtomicUsize>,
    pub(super) snapshot: watch::Receiver<Snapshot>,
}

impl StatusReceiver {
    pub(crate) fn status(&self) -> NodeStatus {
        let snapshot = self.snapshot.borrow().clone();
        self.status_with(snapshot)
    }

    pub(crate) fn is_voting(&self) -> bool {
        self.snapshot.borrow().state == NodeState::Voting
    }

    /// Whether the node is connected but not yet admitted, as after a restart. It grants no lock in that state.
    pub(crate) fn is_rejoining(&self) -> bool {
        let state: &NodeState = &self.snapshot.borrow().state;
        matches!(state, NodeState::Joining | NodeState::CatchingUp | NodeState::Quarantined { .. })
    }

    /// The status, which then counts as seen.
    fn next_status(&mut self) -> NodeStatus {
        let snapshot = self.snapshot.borrow_and_update().clone();
        self.status_with(snapshot)
    }

    fn status_with(&self, snapshot: Snapshot) -> NodeStatus {
        let Snapshot { state, since, replicas, .. } = snapshot;
        NodeStatus {
            node: self.name.clone(),
            state,
            since,
            replicas,
            in_flight: self.in_flight.busiest(),
            max_in_flight: self.max_in_flight,
            owed_releases: self.pending_count.load(Ordering::Relaxed),
        }
    }
}

/// The states of the nodes, one after the other as they change. By
/// [`Locker::node_events`](crate::Locker::node_events).
///
/// It keeps no history, only what it has last told of each node: so it takes no memory while nobody
/// reads, and whoever reads slowly misses what came in between and never what came last.
/// It does not keep a [`Locker`](crate::Locker) connected.
#[derive(Debug)]
#[must_use = "events are only delivered when you call `next`"]
pub struct NodeEvents {
    /// Those that may still change; first the one of which nothing was told for the longest time, so
    /// that one which changes all the time does not hide the others.
    views: VecDeque<StatusReceiver>,
}

impl NodeEvents {
    pub(crate) fn new<'a>(views: impl Iterator<Item = &'a StatusReceiver>) -> Self {
        let mut views: VecDeque<StatusReceiver> = views.cloned().collect();
        for view in &mut views {
            view.snapshot.mark_changed();
        }
        Self { views }
    }

    /// The next node of which something has changed, as it is now: its state, the reason or the cause
    /// of it, or how many replicas are attached. In the beginning each node once, as it is.
    ///
    /// `None` after the end of the `Locker`: it was [shut down](crate::Locker::shutdown), or it and all
    /// its guards are gone. The last that is told of each node is then
    /// [`ShutDown`](NodeState::ShutDown), unless its tokio runtime ended before.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: what was not returned is told by the next call.
    pub async fn next(&mut self) -> Option<NodeStatus> {
        while !self.views.is_empty() {
            let changes = self.views.iter_mut().map(|view| view.snapshot.changed().boxed());
            // In their order: of several that have changed it is the first.
            let (change, index, _) = select_all(changes).await;
            let mut view = self.views.remove(index)?;
            // One that has ended says so only after its last change was told.
            if change.is_ok() {
                let status = view.next_status();
                self.views.push_back(view);
                return Some(status);
            }
        }
        None
    }
}
