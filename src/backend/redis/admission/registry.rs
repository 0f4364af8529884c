//! What one client knows of all its nodes. Each lane writes what it sees of its node, and reads what that node is to
//! do.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::task::AtomicWaker;

use super::{At, Fleet, FleetView, Observation, Verdict, median_clock::FleetTime};
use crate::{
    backend::redis::protocol::{Ballot, Facts, FleetKeys, Marker, marker::waited},
    runtime::{
        clock::{Clock, Moment},
        rng::RandomSource,
    },
    types::options::DEFAULT_TTL,
};

/// Wakes one lane when any node has changed. A lane asks at each turn, and a `Notify` would take a lock twice for
/// that.
#[derive(Debug, Default)]
pub(crate) struct Notifier {
    rang: AtomicBool,
    driver: AtomicWaker,
}

impl Notifier {
    fn ring(&self) {
        self.rang.store(true, Ordering::Release);
        self.driver.wake();
    }

    /// Whether it rang since the last call. If not, the caller is woken when it rings.
    pub(crate) fn poll_rang(&self, context: &Context<'_>) -> Poll<()> {
        // First, so that a ring before the next line is not missed.
        self.driver.register(context.waker());
        if self.rang.swap(false, Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

#[derive(Debug)]
pub(crate) struct NodeRegistry {
    fleet: Fleet,
    clock: Clock,
    random: RandomSource,
    view: Mutex<FleetView>,
    time: FleetTime,
    /// One for each lane.
    changes: Vec<Arc<Notifier>>,
    warned_of_long_ttl: AtomicBool,
}

impl NodeRegistry {
    /// `ttl_ms` is the ttl of the client's locks, unless a caller sets another.
    pub(crate) fn new(fleet: Fleet, ttl_ms: u64, clock: Clock, random: RandomSource) -> Self {
        let nodes = fleet.names.len();
        let view = FleetView {
            nodes: vec![None; nodes],
            unreachable: vec![false; nodes],
            wanted_ms: ttl_ms,
            ..FleetView::default()
        };
        let changes = (0..nodes).map(|_| Arc::default()).collect();
        let time = FleetTime::new(nodes, clock.unix_ms(), clock.now());
        Self {
            fleet,
            clock,
            random,
            view: Mutex::new(view),
            time,
            changes,
            warned_of_long_ttl: AtomicBool::new(false),
        }
    }

    fn view(&self) -> MutexGuard<'_, FleetView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The keys of the fleet on each node.
    pub(crate) fn keys(&self) -> &FleetKeys {
        &self.fleet.keys
    }

    /// Whether the verdict on another node needs a new look at this one.
    pub(crate) fn needs_inspection(&self, index: usize) -> bool {
        let view = self.view();
        let observed = view.nodes.get(index).and_then(Option::as_ref);
        observed.is_some_and(|observed| {
            view.inspect_after.is_some_and(|after| observed.requested_at < after)
        })
    }

    /// Whether it has to be asked how durable a node is.
    pub(crate) fn wants_durability(&self) -> bool {
        self.fleet.trusts_durability
    }

    /// Notes that a caller wants locks with this ttl.
    pub(crate) fn wants_ttl(&self, ttl_ms: u64) {
        let mut view = self.view();
        view.wanted_ms = view.wanted_ms.max(ttl_ms);
    }

    /// Warns once if a lock could outlast the quarantine that clients with default options apply.
    pub(crate) fn warn_of_long_ttl(&self, ttl: Duration) {
        let is_unbounded: bool = ttl > DEFAULT_TTL && self.fleet.max_ttl.is_none();
        if is_unbounded && !self.warned_of_long_ttl.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                ?ttl,
                "a TTL above 10 s is used without max_ttl: set max_ttl to the longest TTL in every program, or a \
                 restart can allow two holders. Every later restart will be quarantined this long; renewal makes \
                 long TTLs unnecessary"
            );
        }
    }

    pub(crate) fn now(&self) -> Moment {
        self.clock.now()
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// The time by the nodes' clocks, in parts of a millisecond.
    pub(crate) fn time(&self) -> u64 {
        self.time.read(self.now())
    }

    /// The bell of the lane at this place.
    pub(crate) fn changes(&self, index: usize) -> Arc<Notifier> {
        self.changes.get(index).map(Arc::clone).unwrap_or_default()
    }

    fn notify_all(&self) {
        self.changes.iter().for_each(|changes| changes.ring());
    }

    /// Takes in a look that was asked for at `asked_at` and has just ended.
    pub(crate) fn note(&self, index: usize, mut info: Facts, requested_at: Moment) {
        if let Some(unix_ms) = info.unix_ms {
            self.time.note(index, unix_ms, requested_at);
        }
        let now = self.now();
        let mut view = self.view();
        let before = view.nodes.get_mut(index).and_then(Option::take);
        // A right that is gone says nothing about what the node remembers.
        if let Some(before) = before.as_ref().filter(|_| !info.may_read()) {
            info.marker.clone_from(&before.info.marker);
        }
        let observed = Observation::new(info, before.as_ref(), requested_at, now);
        // Times and waits change all the time, and wake nobody.
        let of_note = |observed: &Observation| {
            let waited = Duration::ZERO;
            (
                observed.is_reachable,
                Facts { waited, unix_ms: None, evicted: None, ..observed.info.clone() },
            )
        };
        let was_wanted = |before: &Observation| {
            view.inspect_after
                .is_some_and(|after| before.requested_at < after && requested_at >= after)
        };
        let has_changed = before
            .is_none_or(|before| was_wanted(&before) || of_note(&before) != of_note(&observed));
        if let Some(slot) = view.nodes.get_mut(index) {
            *slot = Some(observed);
        }
        if let Some(unreachable) = view.unreachable.get_mut(index) {
            *unreachable = false;
        }
        self.fleet.note(&mut view, now, self.unix_ms());
        drop(view);
        if has_changed {
            self.notify_all();
        }
    }

    /// Takes in a marker that was written on a node.
    pub(crate) fn note_marker(&self, index: usize, marker: &Marker) {
        let observed = self.view().nodes.get(index).cloned().flatten();
        if let Some(Observation { info, marker: before, requested_at, .. }) = observed {
            // What the node has waited counts for one marker.
            let is_same = before.is_some_and(|before| before.id == marker.id);
            let waited = if is_same { info.waited } else { Duration::ZERO };
            let info = Facts { marker: Some(marker.to_string()), had_marker: true, waited, ..info };
            self.note(index, info, requested_at);
        }
    }

    /// Notes that an attempt to connect to a node has failed.
    pub(crate) fn cannot_reach(&self, index: usize) {
        let mut view = self.view();
        if let Some(Some(observed)) = view.nodes.get_mut(index) {
            observed.is_reachable = false;
        }
        let has_changed = view.unreachable.get_mut(index).is_some_and(|unreachable| {
            let has_changed = !*unreachable;
            *unreachable = true;
            has_changed
        });
        drop(view);
        if has_changed {
            self.notify_all();
        }
    }

    /// What the node of this place is to do now.
    pub(crate) fn verdict(&self, index: usize) -> Verdict {
        let new_id = format!("{:032x}", self.random.bits());
        let at = At { now: self.now(), unix_ms: self.unix_ms(), new_id };
        let mut view = self.view();
        self.fleet.note(&mut view, at.now, at.unix_ms);
        let verdict = self.fleet.verdict(index, &view, &at);
        if let Verdict::InspectOthers { after } = verdict {
            let has_changed = view.inspect_after.is_none_or(|before| before < after);
            if has_changed {
                view.inspect_after = Some(after);
                drop(view);
                self.notify_all();
            }
        }
        verdict
    }

    /// The longest ttl in milliseconds that may be asked for on this node, or extended by.
    pub(crate) fn covers(&self, index: usize) -> Option<u64> {
        self.fleet.covers(index, &self.view())
    }

    /// What is asked of this node with the marker that was seen there.
    pub(crate) fn epoch(&self, index: usize) -> Option<Ballot> {
        let view = self.view();
        let marker = view.nodes.get(index)?.as_ref()?.marker.as_ref()?;
        Some(marker.ballot(&self.fleet.keys))
    }

    /// The text of the marker that was seen on this node.
    pub(crate) fn marker_text(&self, index: usize) -> Option<String> {
        self.view().nodes.get(index)?.as_ref()?.info.marker.clone()
    }

    /// The text that records how long the node has waited, if its present record is far behind.
    pub(crate) fn waited(&self, index: usize) -> Option<String> {
        let now = self.now();
        let view = self.view();
        let observed = view.nodes.get(index)?.as_ref()?;
        let (marker, waited) = (observed.marker.as_ref()?, observed.waited(now));
        let is_behind = waited.saturating_sub(observed.info.waited) >= MUCH_MORE;
        is_behind.then(|| waited::text(&marker.id, &observed.info.run_id, waited))
    }
}

/// How far a node's record of its wait may be behind. Programs that live for a second add up their waits, and each
/// loses this much at most.
const MUCH_MORE: Duration = Duration::from_millis(100);
