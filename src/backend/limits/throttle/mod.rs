//! Limits a client's attempts and reads to what the nodes and the link serve promptly.
//!
//! 1. A caller [waits](Throttle::admit) for a [`Slot`], which covers its request to every node.
//!    [`gate`] and [`queue`] decide the order.
//! 2. Each request carries a [`Share`] of that slot to its node's driver, which [measures](path) the reply.
//! 3. Once a majority has replied, the slot is free again, and the [`window`] adapts.
//!
//! Renewals and releases never wait here. Mutual exclusion does not depend on this module.

mod path;
mod window;
mod queue;
mod gate;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, sleep, timeout_at},
};

pub(crate) use self::{gate::Kind, path::MIN_DELAY, window::Cost};
use self::{
    gate::{Caller, Gate},
    path::{Path, Sample},
};
use crate::{
    runtime::{Environment, Mutex, RandomSource},
    types::{Key, NodeFailure, quorum},
};

/// How often queued callers are checked for the end of a pause or an outage.
const TICK: Duration = Duration::from_millis(10);
/// How long the evidence of an overload, or of spare capacity, counts. This is twice the longest pause.
const REMEMBER_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// The attempts that may start before any reply has been measured, if that is more than four.
    pub(crate) initial: usize,
    /// The most reads in flight, or twice the most attempts.
    pub(crate) ceiling: usize,
    /// The bounds of the delay beyond which a reply is late. Callers that give up lower both.
    pub(crate) min_delay: Duration,
    pub(crate) max_delay: Duration,
    /// While no delay is severe, a reply is only late if it also exceeds the usual delay by this much.
    pub(crate) max_rise: Duration,
}

/// Dropping this ends its task.
pub(crate) struct Throttle(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    paths: Vec<Mutex<Path>>,
    /// Whether too few nodes vote.
    is_outage: Box<dyn Fn() -> bool + Send + Sync>,
    random: RandomSource,
    needs_ticks: Notify,
}

struct State {
    gate: Gate<oneshot::Sender<()>>,
    arrivals: u64,
    /// Set once the client has stopped. Every request then fails at once, so no caller waits.
    is_closed: bool,
}

/// The permission to send one request to each node. It is free again when a majority of its
/// [shares](Self::share) have a reply, or when it and all its shares are dropped.
pub(crate) struct Slot(Arc<Flight>);

#[cfg_attr(
    not(any(feature = "etcd", feature = "postgres")),
    expect(dead_code, reason = "only those backends report a cancellation")
)]
struct Flight {
    shared: Arc<Shared>,
    kind: Kind,
    cost: Cost,
    /// When the call began.
    since: Instant,
    sent: Instant,
    is_congested: bool,
    max_delay: Duration,
    replies: Mutex<Replies>,
}

struct Replies {
    /// The replies that the slot still awaits. Zero once it is free.
    missing: usize,
    latest: Option<Sample>,
}

/// Accompanies the request to one node until that has an outcome.
pub(crate) struct Share {
    flight: Arc<Flight>,
    node: usize,
    sample: Option<Sample>,
    is_answered: bool,
}

impl Throttle {
    /// Spawns the throttle's task. `is_outage` returns whether too few of the `nodes` vote.
    pub(crate) fn start(
        nodes: usize,
        limits: Limits,
        is_outage: Box<dyn Fn() -> bool + Send + Sync>,
        environment: &Environment,
    ) -> Self {
        let gate = Gate::new(limits, Instant::now());
        let shared = Arc::new(Shared {
            state: Mutex::new(State { gate, arrivals: 0, is_closed: false }),
            paths: (0..nodes).map(|_| Mutex::new(Path::new(limits))).collect(),
            is_outage,
            random: environment.random.clone(),
            needs_ticks: Notify::new(),
        });
        // The task's own handle closes the throttle if the runtime ends.
        drop(environment.spawner.spawn(Self(Arc::clone(&shared)).tick()));
        Self(shared)
    }

    /// Waits until `end` for a slot. `waited` is how long the call has already taken. Cancel safe.
    pub(crate) async fn admit(
        &self,
        kind: Kind,
        key: &Key,
        cost: Cost,
        waited: Duration,
        end: Instant,
    ) -> Option<Slot> {
        let now = Instant::now();
        let since = now.checked_sub(waited).unwrap_or(now);
        // The last attempt of a wait shows the cause of an outage.
        let is_outage = now < end && kind.waits_for_quorum() && (self.0.is_outage)();
        let arrival = {
            let mut state = self.0.state.lock();
            if state.gate.try_start(kind, cost, is_outage, now) {
                return Some(self.slot(&state, kind, cost, since, now));
            }
            state.arrivals = state.arrivals.wrapping_add(1);
            state.arrivals
        };

        tracing::trace!(lock = key.as_str(), ?kind, "request queued in the client");
        let caller = Caller { kind, cost, id: (key.clone(), arrival), since };
        // Boxed, because every acquisition would otherwise pay for the size of this future.
        Box::pin(timeout_at(end, self.wait_for_turn(caller))).await.ok()
    }

    async fn wait_for_turn(&self, caller: Caller) -> Slot {
        let queued = Queued { shared: &self.0, caller };
        let Caller { kind, cost, since, .. } = queued.caller;
        while let Some(offer) = queued.enqueue() {
            offer.await.ok();
            let now = Instant::now();
            let mut state = self.0.state.lock();
            if state.gate.accept(cost, now) {
                return self.slot(&state, kind, cost, since, now);
            }
        }

        let now = Instant::now();
        let mut state = self.0.state.lock();
        state.gate.window.start(cost, now);
        self.slot(&state, kind, cost, since, now)
    }

    fn slot(&self, state: &State, kind: Kind, cost: Cost, since: Instant, sent: Instant) -> Slot {
        let max_delay = state.gate.max_delay(sent);
        let is_congested = state.gate.window.congested_at(sent).is_some();
        let replies = Mutex::new(Replies { missing: quorum(self.0.paths.len()), latest: None });
        Slot(Arc::new(Flight {
            shared: Arc::clone(&self.0),
            kind,
            cost,
            since,
            sent,
            is_congested,
            max_delay,
            replies,
        }))
    }

    /// When a reply was last late, if that was recently.
    pub(crate) fn congested_at(&self) -> Option<Instant> {
        self.0.state.lock().gate.window.congested_at(Instant::now())
    }

    /// The failure of a request that got no slot.
    pub(crate) fn refusal(&self) -> NodeFailure {
        NodeFailure::Overloaded { in_flight: self.0.state.lock().gate.window.attempts_in_flight() }
    }

    /// Lets all callers proceed, because the client has stopped.
    pub(crate) fn close(&self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        state.gate.clear();
        self.0.needs_ticks.notify_one();
    }

    async fn tick(self) {
        loop {
            let has_queued = {
                let mut state = self.0.state.lock();
                if state.is_closed {
                    return;
                }
                for _ in 0..state.gate.rounds_of_offers() {
                    state.gate.lapse_offers();
                    self.0.offer_turns(&mut state, Instant::now());
                }
                state.gate.has_queued()
            };
            if !has_queued {
                self.0.needs_ticks.notified().await;
            }
            sleep(TICK).await;
        }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn offer_turns(&self, state: &mut State, now: Instant) {
        if !state.gate.has_queued() {
            return;
        }
        let is_outage = (self.is_outage)();
        while let Some(caller) = state.gate.offer(is_outage, now) {
            caller.send(()).ok();
        }
    }
}

/// Dropping this leaves the queue.
struct Queued<'a> {
    shared: &'a Shared,
    caller: Caller,
}

impl Queued<'_> {
    /// Returns the receiver of an offer, or `None` if the throttle is closed.
    fn enqueue(&self) -> Option<oneshot::Receiver<()>> {
        let mut state = self.shared.state.lock();
        if state.is_closed {
            return None;
        }
        if !state.gate.has_queued() {
            self.shared.needs_ticks.notify_one();
        }
        let (waker, offer) = oneshot::channel();
        state.gate.enqueue(&self.caller, waker);
        self.shared.offer_turns(&mut state, Instant::now());
        Some(offer)
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.shared.state.lock().gate.leave(&self.caller, Instant::now());
    }
}

impl Slot {
    pub(crate) fn share(&self, node: usize) -> Share {
        Share { flight: Arc::clone(&self.0), node, sample: None, is_answered: false }
    }

    /// Returns `longest` while replies are late, and otherwise `usual`. A request that times out still
    /// runs, and then costs a release and a retry.
    pub(crate) fn timeout(&self, usual: Duration, longest: Duration) -> Duration {
        if self.0.is_congested { longest.max(usual) } else { usual }
    }

    /// Keeps the slot until every node has an outcome, for a caller that waits for all of them.
    pub(crate) fn for_all_nodes(self) -> Self {
        self.0.replies.lock().missing = self.0.shared.paths.len();
        self
    }
}

impl Share {
    /// Measures the node's reply, or its absence. The slot is only freed by the drop, because a grant
    /// may still await its confirmation.
    pub(crate) fn measure(&mut self, failure: Option<&NodeFailure>) {
        match failure {
            None | Some(NodeFailure::Rejected { .. }) => self.answered(),
            Some(NodeFailure::Timeout { .. }) => self.timed_out(),
            Some(_) => {}
        }
    }

    pub(crate) fn answered(&mut self) {
        let Some(path) = self.flight.shared.paths.get(self.node) else { return };
        self.sample =
            Some(path.lock().answered(self.flight.sent, Instant::now(), self.flight.max_delay));
        self.is_answered = true;
    }

    pub(crate) fn timed_out(&mut self) {
        let Some(path) = self.flight.shared.paths.get(self.node) else { return };
        self.sample =
            path.lock().timed_out(self.flight.sent, Instant::now(), self.flight.max_delay);
    }

    /// Records that the caller has given up, and that its request was therefore cancelled.
    #[cfg(any(feature = "etcd", feature = "postgres"))]
    pub(crate) fn cancelled(mut self) {
        self.timed_out();
        let Flight { shared, kind, since, .. } = &*self.flight;
        shared.state.lock().gate.gave_up(*kind, *since, Instant::now());
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut replies = self.flight.replies.lock();
        replies.latest = self.sample.or(replies.latest);
        if self.is_answered && replies.missing > 0 {
            replies.missing = replies.missing.saturating_sub(1);
            if replies.missing == 0 {
                self.flight.finish(replies.latest);
            }
        }
    }
}

impl Flight {
    fn finish(&self, sample: Option<Sample>) {
        let now = Instant::now();
        let jitter = || 0.5 + f64::from(self.shared.random.percent()) / 100.0;
        let mut state = self.shared.state.lock();
        state.gate.window.finish(self.cost, self.sent, sample, now, jitter);
        self.shared.offer_turns(&mut state, now);
    }
}

impl Drop for Flight {
    fn drop(&mut self) {
        let replies = self.replies.lock();
        if replies.missing > 0 {
            self.finish(replies.latest);
        }
    }
}

impl fmt::Debug for Throttle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Throttle").finish_non_exhaustive()
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Share").field("node", &self.node).finish_non_exhaustive()
    }
}
