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

use super::{At, Fleet, Seen, Sight, Verdict, median_clock::FleetTime};
use crate::{
    backend::redis::protocol::{Ballot, Facts, FleetKeys, Marker, marker::waited},
    runtime::{
        clock::{Clock, Moment},
        rng::Entropy,
    },
    types::options::DEFAULT_TTL,
};

/// Wakes one lane when any node has changed. A lane asks at each turn, and a `Notify` would take a lock twice for
/// that.
#[derive(Debug, Default)]
pub(crate) struct Bell {
    rang: AtomicBool,
    lane: AtomicWaker,
}

impl Bell {
    fn ring(&self) {
        self.rang.store(true, Ordering::Release);
        self.lane.wake();
    }

    /// Whether it rang since the last call. If not, the caller is woken when it rings.
    pub(crate) fn poll_rang(&self, context: &Context<'_>) -> Poll<()> {
        // First, so that a ring before the next line is not missed.
        self.lane.register(context.waker());
        if self.rang.swap(false, Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

#[derive(Debug)]
pub(crate) struct Board {
    fleet: Fleet,
    clock: Clock,
    entropy: Entropy,
    sight: Mutex<Sight>,
    time: FleetTime,
    /// One for each lane.
    news: Vec<Arc<Bell>>,
    warned_of_long_ttl: AtomicBool,
}

impl Board {
    /// `ttl_ms` is the ttl of the client's locks, unless a caller sets another.
    pub(crate) fn new(fleet: Fleet, ttl_ms: u64, clock: Clock, entropy: Entropy) -> Self {
        let nodes = fleet.names.len();
        let sight = Sight {
            nodes: vec![None; nodes],
            unreachable: vec![false; nodes],
            wanted_ms: ttl_ms,
            ..Sight::default()
        };
        let news = (0..nodes).map(|_| Arc::default()).collect();
        let time = FleetTime::new(nodes, clock.unix_ms(), clock.now());
        Self {
            fleet,
            clock,
            entropy,
            sight: Mutex::new(sight),
            time,
            news,
            warned_of_long_ttl: AtomicBool::new(false),
        }
    }

    fn sight(&self) -> MutexGuard<'_, Sight> {
        self.sight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The keys of the fleet on each node.
    pub(crate) fn keys(&self) -> &FleetKeys {
        &self.fleet.keys
    }

    /// Whether the verdict on another node needs a new look at this one.
    pub(crate) fn wants_look(&self, place: usize) -> bool {
        let sight = self.sight();
        let seen = sight.nodes.get(place).and_then(Option::as_ref);
        seen.is_some_and(|seen| sight.look_after.is_some_and(|after| seen.asked_at < after))
    }

    /// Whether it has to be asked how durable a node is.
    pub(crate) fn wants_durability(&self) -> bool {
        self.fleet.trusts_durability
    }

    /// Notes that a caller wants locks with this ttl.
    pub(crate) fn wants_ttl(&self, ttl_ms: u64) {
        let mut sight = self.sight();
        sight.wanted_ms = sight.wanted_ms.max(ttl_ms);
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
    pub(crate) fn news(&self, place: usize) -> Arc<Bell> {
        self.news.get(place).map(Arc::clone).unwrap_or_default()
    }

    fn tell_all(&self) {
        self.news.iter().for_each(|news| news.ring());
    }

    /// Takes in a look that was asked for at `asked_at` and has just ended.
    pub(crate) fn note(&self, place: usize, mut facts: Facts, asked_at: Moment) {
        if let Some(unix_ms) = facts.unix_ms {
            self.time.note(place, unix_ms, asked_at);
        }
        let now = self.now();
        let mut sight = self.sight();
        let before = sight.nodes.get_mut(place).and_then(Option::take);
        // A right that is gone says nothing about what the node remembers.
        if let Some(before) = before.as_ref().filter(|_| !facts.may_read()) {
            facts.marker.clone_from(&before.facts.marker);
        }
        let seen = Seen::new(facts, before.as_ref(), asked_at, now);
        // Times and waits change all the time, and wake nobody.
        let of_note = |seen: &Seen| {
            let waited = Duration::ZERO;
            (
                seen.is_reachable,
                Facts { waited, unix_ms: None, evicted: None, ..seen.facts.clone() },
            )
        };
        let was_wanted = |before: &Seen| {
            sight.look_after.is_some_and(|after| before.asked_at < after && asked_at >= after)
        };
        let is_news =
            before.is_none_or(|before| was_wanted(&before) || of_note(&before) != of_note(&seen));
        if let Some(slot) = sight.nodes.get_mut(place) {
            *slot = Some(seen);
        }
        if let Some(unreachable) = sight.unreachable.get_mut(place) {
            *unreachable = false;
        }
        self.fleet.note(&mut sight, now, self.unix_ms());
        drop(sight);
        if is_news {
            self.tell_all();
        }
    }

    /// Takes in a marker that was written on a node.
    pub(crate) fn note_marker(&self, place: usize, marker: &Marker) {
        let seen = self.sight().nodes.get(place).cloned().flatten();
        if let Some(Seen { facts, marker: before, asked_at, .. }) = seen {
            // What the node has waited counts for one marker.
            let is_same = before.is_some_and(|before| before.id == marker.id);
            let waited = if is_same { facts.waited } else { Duration::ZERO };
            let facts =
                Facts { marker: Some(marker.to_string()), had_marker: true, waited, ..facts };
            self.note(place, facts, asked_at);
        }
    }

    /// Notes that an attempt to connect to a node has failed.
    pub(crate) fn cannot_reach(&self, place: usize) {
        let mut sight = self.sight();
        if let Some(Some(seen)) = sight.nodes.get_mut(place) {
            seen.is_reachable = false;
        }
        let is_news = sight.unreachable.get_mut(place).is_some_and(|unreachable| {
            let is_news = !*unreachable;
            *unreachable = true;
            is_news
        });
        drop(sight);
        if is_news {
            self.tell_all();
        }
    }

    /// What the node of this place is to do now.
    pub(crate) fn verdict(&self, place: usize) -> Verdict {
        let new_id = format!("{:032x}", self.entropy.bits());
        let at = At { now: self.now(), unix_ms: self.unix_ms(), new_id };
        let mut sight = self.sight();
        self.fleet.note(&mut sight, at.now, at.unix_ms);
        let verdict = self.fleet.verdict(place, &sight, &at);
        if let Verdict::LookAtOthers { after } = verdict {
            let is_news = sight.look_after.is_none_or(|before| before < after);
            if is_news {
                sight.look_after = Some(after);
                drop(sight);
                self.tell_all();
            }
        }
        verdict
    }

    /// The longest ttl in milliseconds that may be asked for on this node, or extended by.
    pub(crate) fn covers(&self, place: usize) -> Option<u64> {
        self.fleet.covers(place, &self.sight())
    }

    /// What is asked of this node with the marker that was seen there.
    pub(crate) fn ballot(&self, place: usize) -> Option<Ballot> {
        let sight = self.sight();
        let marker = sight.nodes.get(place)?.as_ref()?.marker.as_ref()?;
        Some(marker.ballot(&self.fleet.keys))
    }

    /// The text of the marker that was seen on this node.
    pub(crate) fn marker_text(&self, place: usize) -> Option<String> {
        self.sight().nodes.get(place)?.as_ref()?.facts.marker.clone()
    }

    /// The text that records how long the node has waited, if its present record is far behind.
    pub(crate) fn waited(&self, place: usize) -> Option<String> {
        let now = self.now();
        let sight = self.sight();
        let seen = sight.nodes.get(place)?.as_ref()?;
        let (marker, waited) = (seen.marker.as_ref()?, seen.waited(now));
        let is_behind = waited.saturating_sub(seen.facts.waited) >= MUCH_MORE;
        is_behind.then(|| waited::text(&marker.id, &seen.facts.run_id, waited))
    }
}

/// How far a node's record of its wait may be behind. Programs that live for a second add up their waits, and each
/// loses this much at most.
const MUCH_MORE: Duration = Duration::from_millis(100);
