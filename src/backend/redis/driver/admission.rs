//! A connected node on its way to its vote: looked at, made to wait, admitted.

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::{
    backend::{
        redis::{
            admission::{
                QuarantineReason, Verdict,
                registry::{NodeRegistry, Notifier},
            },
            protocol::{Ballot, Facts, Link, Marker, Operation, Wanted},
        },
        status::NodeState,
    },
    runtime::clock::{Moment, due_after},
    types::{node::NodeFailure, options::millis},
};

/// How often a node without a vote is looked at. Each look can record its wait, also for programs that live for two
/// seconds.
const INSPECT_INTERVAL: Duration = Duration::from_millis(200);
/// How soon a node is looked at again when its wait begins: another client may just be admitting it. The pauses grow
/// with the wait.
const MIN_INSPECT_INTERVAL: Duration = Duration::from_millis(20);
/// For how long a node keeps what it has waited: jobs may run a day apart.
const KEEP_WAITED: Duration = Duration::from_secs(24 * 3600);
/// How often a voting node is looked at. Each vote checks the marker by itself. This look lets the wait of an idle
/// node begin when it forgets, and not at the next vote.
const VOTING_INSPECT_INTERVAL: Duration = Duration::from_secs(5);
/// Clocks that differ by more are worth a warning: fencing tokens begin above what the earlier one says.
const CLOCKS_DIFFER: Duration = Duration::from_secs(60);

/// What has happened to a candidate.
#[derive(Debug)]
pub(super) enum Step {
    Inspected(Result<Facts, NodeFailure>),
    Marked(Result<bool, NodeFailure>),
    /// The record of its wait was written, or not.
    Kept,
    /// Something has changed for the others.
    News,
}

/// Whether the node knows the scripts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scripts {
    Known,
    /// Perhaps not, and the next look is to load them: so begins each connection.
    Unknown,
    /// The look that is on its way loads them.
    Loading,
}

/// A node's wait, as it was first seen.
#[derive(Clone, Copy)]
struct Wait {
    until: Moment,
    /// When a timer shows that.
    due: Instant,
    observed: Instant,
}

#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub(super) struct Admission {
    registry: Arc<NodeRegistry>,
    index: usize,
    changes: Arc<Notifier>,
    scripts: Scripts,
    /// The marker that is on its way.
    writing: Option<Marker>,
    step: Option<BoxFuture<'static, Step>>,
    /// When that step was begun, or the last one.
    began: Instant,
    /// When the last look was asked for.
    requested_at: Moment,
    again: Option<Instant>,
    epoch: Option<Arc<Ballot>>,
    /// What is sent with all but votes while it may not vote.
    none: Ballot,
    /// The longest ttl in milliseconds that may be asked for, or extended by.
    covers: Option<u64>,
    /// `Joining` until it has been looked at, and while what was seen is not settled.
    node_state: NodeState,
    waits: Option<Wait>,
    /// How many replicas were attached at the last look.
    replicas: u32,
    /// Whether it is known when one of them is promoted.
    is_deployment: bool,
    warned_of_clocks: bool,
    warned_of_eviction: bool,
    awaits_inspection: bool,
}

impl Admission {
    pub(super) fn new(registry: Arc<NodeRegistry>, index: usize) -> Self {
        let (changes, requested_at) = (registry.changes(index), registry.now());
        Self {
            none: Ballot::none(registry.keys()),
            registry,
            index,
            changes,
            scripts: Scripts::Unknown,
            writing: None,
            step: None,
            began: Instant::now(),
            requested_at,
            again: None,
            epoch: None,
            covers: None,
            node_state: NodeState::Joining,
            waits: None,
            replicas: 0,
            is_deployment: false,
            warned_of_clocks: false,
            warned_of_eviction: false,
            awaits_inspection: true,
        }
    }

    /// What votes are asked with; `None` while it may not vote.
    pub(super) fn epoch(&self) -> Option<&Arc<Ballot>> {
        self.epoch.as_ref()
    }

    pub(super) fn none(&self) -> &Ballot {
        &self.none
    }

    /// The time by the clock that judges validity.
    pub(super) fn now(&self) -> Moment {
        self.registry.now()
    }

    /// Whether the node may be asked for this. If the ttl is longer than its marker says, the marker is raised
    /// first.
    pub(super) fn allows<L: Link>(
        &mut self,
        operation: &Operation,
        link: &L,
        limit: Duration,
    ) -> bool {
        let Some(ttl_ms) = operation.ttl_ms() else {
            return !operation.is_grant() || self.epoch.is_some();
        };
        if self.covers.is_some_and(|covers| covers < ttl_ms) {
            self.registry.wants_ttl(ttl_ms);
            self.proceed(link, limit);
        }
        let is_covered = self.covers.is_some_and(|covers| covers >= ttl_ms);
        is_covered && (!operation.is_grant() || self.epoch.is_some())
    }

    /// Whether an operation that is not allowed now may be allowed in a moment.
    pub(super) fn is_changing(&self) -> bool {
        self.step.is_some() || matches!(self.node_state, NodeState::Joining | NodeState::Voting)
    }

    /// Whether no look on this connection has ended yet.
    pub(super) fn awaits_inspection(&self) -> bool {
        self.awaits_inspection
    }

    /// Where it stands as far as its connection is not concerned.
    pub(super) fn node_state(&self) -> &NodeState {
        &self.node_state
    }

    /// When it is to be looked at again.
    pub(super) fn next_inspection(&self) -> Option<Instant> {
        self.again
    }

    pub(super) fn replicas(&self) -> u32 {
        self.replicas
    }

    /// Whether one of them could be promoted unnoticed.
    pub(super) fn may_be_replaced(&self) -> bool {
        self.replicas > 0 && !self.is_deployment
    }

    /// Waits for the next step; for ever while there is none to come. Cancel safe.
    pub(super) async fn next(&mut self) -> Step {
        poll_fn(|context| match &mut self.step {
            Some(step) => {
                let ended = ready!(step.as_mut().poll(context));
                self.step = None;
                Poll::Ready(ended)
            }
            None => self.changes.poll_rang(context).map(|()| Step::News),
        })
        .await
    }

    fn begin(&mut self, step: impl Future<Output = Step> + Send + 'static) {
        self.step = Some(Box::pin(step));
        self.began = Instant::now();
    }

    /// When its answer has taken strangely long, after such a silence.
    pub(super) fn overdue_at(&self, unresponsive_after: Duration) -> Option<Instant> {
        self.step.as_ref().and_then(|_| self.began.checked_add(unresponsive_after))
    }

    /// Restarts the timer behind [`overdue_at`](Self::overdue_at).
    pub(super) fn restart_timer(&mut self) {
        self.began = Instant::now();
    }

    /// There is no connection any more.
    pub(super) fn disconnected(&mut self) {
        self.step = None;
        self.again = None;
        (self.epoch, self.covers) = (None, None);
        self.scripts = Scripts::Unknown;
        self.awaits_inspection = true;
        self.node_state = NodeState::Joining;
        self.registry.cannot_reach(self.index);
    }

    /// Looks at the node, unless it is being looked at or written to.
    pub(super) fn inspect<L: Link>(&mut self, link: &L, limit: Duration) {
        self.again = None;
        if self.step.is_none() {
            self.requested_at = self.registry.now();
            let scripts = self.scripts == Scripts::Unknown;
            if scripts {
                self.scripts = Scripts::Loading;
            }
            let wanted = Wanted { durability: self.registry.wants_durability(), scripts };
            let inspect = link.look(self.registry.keys(), wanted, limit);
            self.begin(async move { Step::Inspected(inspect.await) });
        }
    }

    /// The node said that it is not admitted as it was. Votes wait until it has been looked at.
    ///
    /// `voted_with`: what the vote was asked with, maybe another admission's than the latest.
    pub(super) fn not_admitted<L: Link>(
        &mut self,
        link: &L,
        limit: Duration,
        voted_with: &Arc<Ballot>,
    ) {
        if self.epoch.as_ref() == Some(voted_with) {
            self.epoch = None;
            self.inspect(link, limit);
        }
    }

    /// The node said that it does not know a script. Everything waits until a look has loaded them.
    pub(super) fn scripts_missing<L: Link>(&mut self, link: &L, limit: Duration) {
        if self.scripts != Scripts::Loading {
            self.scripts = Scripts::Unknown;
            (self.epoch, self.covers) = (None, None);
            self.inspect(link, limit);
        }
    }

    /// Whether the scripts were loaded.
    pub(super) fn inspected(&mut self, info: Facts) -> bool {
        self.awaits_inspection = false;
        (self.replicas, self.is_deployment) = (info.replicas, info.reign.is_some());
        self.warn_of_clocks(&info);
        self.warn_of_eviction(&info);
        self.registry.note(self.index, info, self.requested_at);
        let are_loaded = self.scripts == Scripts::Loading;
        if are_loaded {
            self.scripts = Scripts::Known;
        }
        are_loaded
    }

    fn warn_of_clocks(&mut self, info: &Facts) {
        let Some(theirs) = info.unix_ms else { return };
        let apart = Duration::from_millis(theirs.abs_diff(self.registry.unix_ms()));
        if apart > CLOCKS_DIFFER && !self.warned_of_clocks {
            self.warned_of_clocks = true;
            tracing::warn!(
                run_id = %info.run_id,
                ?apart,
                "a node's clock and ours differ: if all nodes lose their data, fencing tokens may go back"
            );
        }
    }

    fn warn_of_eviction(&mut self, info: &Facts) {
        let may_evict: bool = info.eviction.as_ref().is_some_and(|policy| policy != "noeviction");
        if may_evict && !self.warned_of_eviction {
            self.warned_of_eviction = true;
            tracing::warn!(
                run_id = %info.run_id,
                policy = info.eviction,
                "may evict the keys of locks, and give them away: set maxmemory-policy noeviction"
            );
        }
    }

    /// The marker has been written, and nothing else has changed since the look.
    pub(super) fn marked(&mut self) {
        if let Some(marker) = self.writing.take() {
            self.registry.note_marker(self.index, &marker);
        }
    }

    /// The node answered with an error when it was `what`: a right is missing, it is busy, or full.
    pub(super) fn rejected(&mut self, what: &str, failure: &NodeFailure) {
        self.awaits_inspection = false;
        if self.scripts == Scripts::Loading {
            self.scripts = Scripts::Unknown;
        }
        self.epoch = None;
        let why = format!("it cannot be {what}: {failure}");
        // A missing right, or a key that is not ours, has to be mended by a person. A busy or full node recovers.
        let is_for_good = matches!(failure, NodeFailure::Rejected { message }
            if ["NOPERM", "WRONGTYPE", "CROSSSLOT", "ERR"].iter().any(|code| message.starts_with(code)));
        self.node_state = if is_for_good {
            NodeState::Refused { why }
        } else {
            NodeState::Quarantined { until: None, why }
        };
        self.again = Some(due_after(INSPECT_INTERVAL));
    }

    /// Another node has changed, or its verdict needs a look at this one.
    pub(super) fn fleet_changed<L: Link>(&mut self, link: &L, limit: Duration) {
        if self.registry.needs_inspection(self.index) {
            self.inspect(link, limit);
        } else if self.epoch.is_none() {
            self.proceed(link, limit);
        }
    }

    /// Does what is to be done next, by what is known of all nodes.
    pub(super) fn proceed<L: Link>(&mut self, link: &L, limit: Duration) {
        if self.step.is_some() {
            return;
        }
        if self.scripts == Scripts::Unknown {
            return self.inspect(link, limit);
        }
        let before = self.epoch.take();
        let verdict = self.registry.verdict(self.index);
        self.covers = self.registry.covers(self.index);
        match verdict {
            Verdict::Vote => {
                let epoch = self.registry.epoch(self.index).map(Arc::new);
                self.epoch = before.filter(|before| Some(before) == epoch.as_ref()).or(epoch);
                self.node_state = NodeState::Voting;
                self.again = Some(due_after(VOTING_INSPECT_INTERVAL));
            }
            Verdict::Unknown => {
                self.node_state = NodeState::Joining;
                self.again = Some(due_after(INSPECT_INTERVAL));
            }
            Verdict::InspectOthers { .. } => self.again = Some(due_after(INSPECT_INTERVAL)),
            Verdict::Refused(refusal) => {
                self.node_state = NodeState::Refused { why: refusal.to_string() };
                self.again = Some(due_after(INSPECT_INTERVAL));
            }
            Verdict::Wait { until, why } => {
                self.wait(until, why);
                if let Some(text) = self.registry.waited(self.index) {
                    let (key, ttl_ms) = (self.registry.keys().waited.clone(), millis(KEEP_WAITED));
                    let kept = link.call(&Operation::Remember { key, text, ttl_ms }, &self.none);
                    self.begin(async move {
                        // If this fails, the next program waits for longer.
                        kept.await.ok();
                        Step::Kept
                    });
                }
            }
            Verdict::Write(marker) => {
                let observed = self.registry.marker_text(self.index);
                let written = link.mark(self.registry.keys(), observed, (*marker).clone(), limit);
                self.writing = Some(*marker);
                self.begin(async move { Step::Marked(written.await) });
            }
        }
    }

    fn wait(&mut self, until: Moment, why: QuarantineReason) {
        let left = until.since(self.registry.now());
        // Another client may admit it at any time.
        let known = self.waits.filter(|wait| wait.until == until);
        let begins = || Wait { until, due: due_after(left), observed: Instant::now() };
        let Wait { due, observed, .. } = *self.waits.insert(known.unwrap_or_else(begins));
        let again = observed.elapsed().div_f64(4.0).clamp(MIN_INSPECT_INTERVAL, INSPECT_INTERVAL);
        let at = due_after(again.min(left));
        // News of other nodes does not put off the next look at this one.
        self.again = Some(self.again.map_or(at, |before| before.min(at)));
        self.node_state = NodeState::Quarantined { until: Some(due), why: why.to_string() };
    }
}
