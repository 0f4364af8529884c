//! Decides which of the queued callers of one kind goes next.
//!
//! Only the first caller of each name is eligible, so those of one name keep their order, and names
//! take turns.
//!
//! In a lasting overload, a plain queue would only serve callers that are about to give up, and whose
//! work is then wasted. Callers that have waited too long are therefore *late*, and let others pass.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::REMEMBER_FOR;
use crate::types::Key;

/// When a caller is late, unless others have given up sooner. New callers work off a backlog of this
/// length within 10 s at half the capacity.
const LATE_AFTER: Duration = Duration::from_secs(2);
/// After a caller has given up, the others are late after this share of its wait. The rest of their
/// time is left for their requests and their work.
const SHARE_OF_PATIENCE: f64 = 0.25;
/// A caller that leaves sooner was cancelled for some other reason than the queue.
const MIN_PATIENCE: Duration = Duration::from_millis(100);
/// The oldest late caller gets one in this many turns. That leaves new callers more than half the
/// capacity.
const LATE_TURN: u32 = 3;
/// The same while callers give up, which wastes those turns.
const LATE_TURN_IF_WASTED: u32 = 10;

/// A caller's name, and a number that grows with each arrival.
pub(super) type Id = (Key, u64);

/// The place of a name's first caller.
#[derive(Clone, Copy, Debug)]
enum Place {
    /// By the time at which it became the first.
    Timely(u64),
    /// By its arrival.
    Late(u64),
}

#[derive(Debug)]
struct Caller<T> {
    value: T,
    since: Instant,
    place: Option<Place>,
}

#[derive(Debug)]
pub(super) struct Queue<T> {
    callers: BTreeMap<Id, Caller<T>>,
    timely: BTreeMap<u64, Id>,
    late: BTreeMap<u64, Id>,
    last_place: u64,
    /// The turns since the oldest late caller's.
    turns: u32,
    /// When the latest caller gave up, and how long it had waited.
    gave_up: Option<(Instant, Duration)>,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            callers: BTreeMap::new(),
            timely: BTreeMap::new(),
            late: BTreeMap::new(),
            last_place: 0,
            turns: 0,
            gave_up: None,
        }
    }
}

impl<T> Queue<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }

    /// Adds a caller that has been waiting since `since`. It may have been in the queue before.
    pub(super) fn push(&mut self, id: Id, since: Instant, value: T) {
        let key = id.0.clone();
        self.callers.insert(id, Caller { value, since, place: None });
        self.place_first(&key);
    }

    /// Returns the caller whose turn is next. It stays queued until [`take`](Self::take).
    pub(super) fn next(&mut self, now: Instant) -> Option<(&Id, &T)> {
        let patience = self.patience(now);
        let late_after = patience.map_or(LATE_AFTER, |wait| wait.mul_f64(SHARE_OF_PATIENCE));
        self.set_aside_late(late_after.min(LATE_AFTER), now);

        let late_turn = if patience.is_some() { LATE_TURN_IF_WASTED } else { LATE_TURN };
        let oldest_late =
            self.late.first_key_value().filter(|_| self.turns.saturating_add(1) >= late_turn);
        // Of the late callers, the youngest is the least likely to give up.
        let (_, id) =
            oldest_late.or(self.timely.first_key_value()).or(self.late.last_key_value())?;
        Some((id, &self.callers.get(id)?.value))
    }

    /// Removes a caller whose turn has come.
    pub(super) fn take(&mut self, id: &Id) -> Option<T> {
        let is_passing = self.late.first_key_value().is_some_and(|(_, oldest)| oldest != id);
        self.turns = if is_passing { self.turns.saturating_add(1) } else { 0 };
        Some(self.remove(id)?.value)
    }

    /// Removes a caller that has timed out or was cancelled.
    pub(super) fn leave(&mut self, id: &Id, now: Instant) {
        if let Some(caller) = self.remove(id) {
            self.gave_up(caller.since, now);
        }
    }

    pub(super) fn gave_up(&mut self, since: Instant, now: Instant) {
        let waited = now.duration_since(since);
        if waited >= MIN_PATIENCE {
            self.gave_up = Some((now, waited));
        }
    }

    /// How long the latest caller to give up had waited, if that was recent.
    pub(super) fn patience(&self, now: Instant) -> Option<Duration> {
        let (at, waited) = self.gave_up?;
        (now.duration_since(at) < REMEMBER_FOR).then_some(waited)
    }

    fn set_aside_late(&mut self, late_after: Duration, now: Instant) {
        while let Some(first) = self.timely.first_entry() {
            let Some(caller) = self.callers.get_mut(first.get()) else { return };
            if now.duration_since(caller.since) < late_after {
                return;
            }
            let id = first.remove();
            caller.place = Some(Place::Late(id.1));
            self.late.insert(id.1, id);
        }
    }

    fn remove(&mut self, id: &Id) -> Option<Caller<T>> {
        let caller = self.callers.remove(id)?;
        if let Some(place) = caller.place {
            self.vacate(place);
            self.place_first(&id.0);
        }
        debug_assert_eq!(self.callers.is_empty(), self.timely.is_empty() && self.late.is_empty());
        Some(caller)
    }

    /// Gives the first caller of `key` a place, which it takes from the second.
    fn place_first(&mut self, key: &Key) {
        let mut callers = self.callers.range_mut((key.clone(), 0)..=(key.clone(), u64::MAX));
        let Some((id, first)) = callers.next() else { return };
        if first.place.is_some() {
            return;
        }

        self.last_place = self.last_place.wrapping_add(1);
        first.place = Some(Place::Timely(self.last_place));
        self.timely.insert(self.last_place, id.clone());
        if let Some(place) = callers.next().and_then(|(_, second)| second.place.take()) {
            self.vacate(place);
        }
    }

    fn vacate(&mut self, place: Place) {
        match place {
            Place::Timely(number) => self.timely.remove(&number),
            Place::Late(number) => self.late.remove(&number),
        };
    }
}
