//! Decides when a waiter may take a lock, and when it reads the lock again.
//!
//! A free lock is reserved for 1 s per waiter ahead, and for at most 4 s.

use std::time::Duration;

use crate::{backend::store::Stored, runtime::Moment};

/// How long a free lock is reserved for each waiter ahead, up to `MAX_TURNS` waiters.
const TURN: Duration = Duration::from_secs(1);
const MAX_TURNS: u32 = 4;

const MIN_POLL: Duration = Duration::from_millis(2);
const MAX_POLL: Duration = Duration::from_millis(250);
/// Every waiter must poll within its turn.
const SLOWEST_POLL: Duration = Duration::from_millis(800);
/// Each of a client's waiters adds this much to the longest interval.
const POLL_SHARE: Duration = Duration::from_millis(4);

/// One version of a lock, and when its first read returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) version: u64,
    generation: u64,
    since: Moment,
    blocked_until: Moment,
}

impl Observation {
    /// Continues the `previous` observation if the lock is unchanged, and otherwise starts a new one.
    pub(super) fn after(previous: Option<Self>, lock: &Stored, now: Moment) -> Self {
        let version = lock.version;
        let generation = lock.epoch;
        match previous {
            Some(seen) if seen.version == version && seen.generation == generation => seen,
            Some(_) | None => {
                Self { version, generation, since: now, blocked_until: now.plus(lock.blocks_for) }
            }
        }
    }

    /// Returns the turn that an error reports. The caller's next call starts without this observation.
    pub(super) fn reported(seen: Option<Self>, turn: Turn, now: Moment) -> Turn {
        match (seen, turn) {
            (Some(seen), Turn::Held(left)) => Turn::Held(left.max(seen.blocked_until.since(now))),
            _ => turn,
        }
    }

    /// Returns a lower bound on the lock's age, also where the store's clock is coarse or was set back.
    pub(super) fn age(self, lock: &Stored, now: Moment) -> Duration {
        lock.age.max(now.since(self.since))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    Ours,
    /// The lock expires after this long, unless it is renewed.
    Held(Duration),
    /// The lock is free, but reserved for earlier waiters for this long.
    Reserved(Duration),
}

pub(super) fn decide(lock: &Stored, age: Duration, ahead: usize) -> Turn {
    let held_for = if lock.entry.holder.is_some() { lock.entry.ttl } else { Duration::ZERO };
    let Some(free_for) = age.checked_sub(held_for) else {
        return Turn::Held(held_for.saturating_sub(age));
    };

    let reserved_for = TURN.saturating_mul(count(ahead).min(MAX_TURNS));
    match reserved_for.saturating_sub(free_for) {
        Duration::ZERO => Turn::Ours,
        left => Turn::Reserved(left),
    }
}

/// The time until the next poll, for one of a client's `waiters` whose position has been `unchanged`
/// for that long.
pub(super) fn poll_interval(ahead: usize, unchanged: Duration, waiters: usize) -> Duration {
    let longest = POLL_SHARE.saturating_mul(count(waiters)).clamp(MAX_POLL, SLOWEST_POLL);
    // Only the first waiter's interval delays a hand-over.
    let share = if ahead == 0 { 0.125 } else { 0.25 };
    let step = unchanged.mul_f64(share).max(MIN_POLL);
    step.saturating_mul(count(ahead).saturating_add(1)).min(longest)
}

fn count(number: usize) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::store::Entry;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn lock(holder: Option<&str>, version: u64) -> Stored {
        Stored::new(Entry::new(holder.map(str::to_owned), MS(10_000), ""), version, MS(0))
    }

    #[test]
    fn free_lock_is_reserved_for_at_most_four_turns() {
        for (holder, age, ahead, expected) in [
            (Some("a"), 9_999, 0, Turn::Held(MS(1))),
            (Some("a"), 10_000, 0, Turn::Ours),
            (Some("a"), 10_400, 1, Turn::Reserved(MS(600))),
            (None, 0, 0, Turn::Ours),
            (None, 0, 100, Turn::Reserved(MS(4_000))),
            (None, 4_000, 100, Turn::Ours),
        ] {
            assert_eq!(decide(&lock(holder, 1), MS(age), ahead), expected);
        }
    }

    #[test]
    fn error_reports_how_long_the_next_call_is_blocked() {
        let start = Moment::default();
        let reported = |lock: &Stored| {
            let seen = Observation::after(None, lock, start);
            Observation::reported(Some(seen), Turn::Held(MS(15)), start.plus(MS(30)))
        };
        assert_eq!(reported(&lock(Some("a"), 1)), Turn::Held(MS(15)));
        assert_eq!(reported(&lock(Some("a"), 1).with_blocks_for(MS(138))), Turn::Held(MS(108)));
    }

    #[test]
    fn observed_age_restarts_with_the_version_or_generation() {
        let (start, old) = (Moment::default(), lock(Some("a"), 1));
        let (first, now) = (Observation::after(None, &old, start), start.plus(MS(50)));
        let age = |lock: &Stored| Observation::after(Some(first), lock, now).age(lock, now);
        assert_eq!(age(&old), MS(50));
        assert_eq!(age(&lock(Some("a"), 2)), MS(0));
        assert_eq!(age(&old.clone().with_epoch(1)), MS(0));
    }

    #[test]
    fn polling_slows_down_but_stays_within_a_turn() {
        assert_eq!(poll_interval(0, MS(0), 1), MS(2));
        assert_eq!(poll_interval(0, MS(400), 1), MS(50));
        assert_eq!(poll_interval(2, MS(40), 1), MS(30));
        assert_eq!(poll_interval(0, MS(9_000), 1), MS(250));
        assert!(poll_interval(99, MS(9_000), 9_000) < TURN);
    }
}
