//! A pure model of one resource's fencing counters on one node.
//!
//! It specifies the behaviour of the Lua scripts for the model checker.
//!
//! | Key | TTL | Value |
//! |---|---|---|
//! | lock | lock TTL | the owner |
//! | fence | idle TTL | the resource's counter; defaults to `max` if missing |
//! | max | none | an upper bound on all counters on this node |
//! | floor (in the marker) | none | set at admission; the node only issues larger tokens |
//!
//! Invariants:
//!
//! 1. `max` is at least `floor`, and never decreases unless the node loses data.
//! 2. `max` is at least every counter rounded up to a multiple of the step, so a grant within a
//!    step need not access it. This is equivalent to another resource having used the skipped
//!    tokens.
//! 3. A failed operation writes nothing. A release does not check the counters.

use crate::types::fencing_token::FencingToken;

/// The largest token. Lua uses doubles, which are exact up to this value.
const LIMIT: u64 = FencingToken::MAX.get();

/// Rounds `number` up to a multiple of `step`, capped at the largest token.
pub(crate) fn ahead(number: u64, step: u64) -> u64 {
    number.next_multiple_of(step).min(LIMIT)
}

/// The token range is exhausted. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AtLimit;

/// The state of one resource on one node. `Owner` identifies an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Counters<Owner> {
    pub(crate) lock: Option<Owner>,
    pub(crate) fence: Option<u64>,
    pub(crate) max: u64,
    pub(crate) floor: u64,
    /// `max` is rounded up to a multiple of this. It is 1 for the current scripts, and 64 for earlier
    /// releases.
    pub(crate) step: u64,
}

impl<Owner: PartialEq> Counters<Owner> {
    /// Returns the resource's counter. A missing counter may have had any value up to `max`.
    pub(crate) fn counter(&self) -> u64 {
        self.fence.unwrap_or(self.max)
    }

    /// Whether the next grant only increments the counter, without updating its TTL or `max`.
    pub(crate) fn goes_on(&self) -> bool {
        let in_step = |fence: &u64| fence.checked_rem(self.step) != Some(0);
        self.fence.filter(in_step).is_some_and(|fence| (self.floor..LIMIT).contains(&fence))
    }

    /// Grants the lock with a new largest token. Returns `None` if another owner holds it.
    pub(crate) fn acquire(&mut self, owner: Owner) -> Result<Option<FencingToken>, AtLimit> {
        // The same owner may retry after a lost reply.
        if self.lock.as_ref().is_some_and(|holder| *holder != owner) {
            return Ok(None);
        }
        let last = self.counter().max(self.floor);
        if last >= LIMIT {
            return Err(AtLimit);
        }
        let number = last.saturating_add(1);
        if self.goes_on() {
            self.fence = Some(number);
        } else {
            self.set_fence(number);
        }
        self.lock = Some(owner);
        Ok(Some(FencingToken::new(number)))
    }

    /// Raises the counter to a token that another node issued. Returns whether the node confirms
    /// it: the owner still holds the lock, and the counter is not larger.
    pub(crate) fn raise(&mut self, owner: &Owner, token: FencingToken) -> Result<bool, AtLimit> {
        self.check(token)?;
        let is_ours = self.lock.as_ref() == Some(owner);
        if !is_ours || self.counter() > token.get() {
            return Ok(false);
        }
        self.set_fence(token.get());
        Ok(true)
    }

    /// Restores a held lock and its token. Returns `false` if another owner has the key.
    pub(crate) fn repair(&mut self, owner: Owner, token: FencingToken) -> Result<bool, AtLimit> {
        self.check(token)?;
        if self.lock.as_ref().is_some_and(|holder| *holder != owner) {
            return Ok(false);
        }
        self.set_fence(self.counter().max(token.get()));
        self.lock = Some(owner);
        Ok(true)
    }

    fn set_fence(&mut self, number: u64) {
        self.fence = Some(number);
        self.max = self.max.max(ahead(number, self.step));
    }

    fn check(&self, token: FencingToken) -> Result<(), AtLimit> {
        let largest = self.counter().max(self.max).max(token.get());
        if largest > LIMIT { Err(AtLimit) } else { Ok(()) }
    }

    /// Deletes the lock if `owner` holds it, and returns whether it did.
    pub(crate) fn release(&mut self, owner: &Owner) -> bool {
        let is_ours = self.lock.as_ref() == Some(owner);
        if is_ours {
            self.lock_vanishes();
        }
        is_ours
    }

    /// Expires or deletes the lock.
    pub(crate) fn lock_vanishes(&mut self) {
        self.lock = None;
    }

    /// Expires or evicts the counter.
    pub(crate) fn counter_vanishes(&mut self) {
        self.fence = None;
    }

    /// Readmits the node with this floor.
    ///
    /// Also raises `max`, from which nodes admitted later derive their floors. It is rounded up to
    /// a full step to preserve invariant 2.
    pub(crate) fn admit(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
        self.max = ahead(self.max.max(self.floor), self.step);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Node = Counters<char>;

    const T: fn(u64) -> FencingToken = FencingToken::new;

    /// Creates a node whose `max` is not rounded up.
    fn node(lock: Option<char>, fence: Option<u64>, max: u64, floor: u64) -> Node {
        Node { lock, fence, max, floor, step: 1 }
    }

    #[test]
    fn token_exceeds_counter_and_floor() {
        let mut fresh = node(None, None, 0, 0);
        assert_eq!(fresh.acquire('a'), Ok(Some(T(1))));
        assert_eq!(fresh, node(Some('a'), Some(1), 1, 0));
        let mut behind = node(None, Some(3), 9, 0);
        assert_eq!(behind.acquire('a'), Ok(Some(T(4))));
        assert_eq!(behind.max, 9);
        let mut below = node(None, Some(3), 9, 7);
        assert_eq!(below.acquire('a'), Ok(Some(T(8))));
    }

    #[test]
    fn missing_counter_defaults_to_max() {
        let missing = node(None, None, 9, 0);
        let mut after = missing;
        assert_eq!(after.acquire('a'), Ok(Some(T(10))));
        assert_eq!(after.max, 10);
        let mut after = Node { lock: Some('a'), ..missing };
        assert_eq!(after.raise(&'a', T(8)), Ok(false));
        assert_eq!(after.raise(&'a', T(9)), Ok(true));
        let mut after = missing;
        assert_eq!(after.repair('a', T(4)), Ok(true));
        assert_eq!(after.fence, Some(9));
    }

    #[test]
    fn other_owners_cannot_modify_a_held_lock() {
        let before = node(Some('a'), Some(3), 3, 0);
        let mut after = before;
        assert_eq!(after.acquire('b'), Ok(None));
        assert_eq!(after.repair('b', T(9)), Ok(false));
        assert_eq!(after.raise(&'b', T(9)), Ok(false));
        assert!(!after.release(&'b'));
        assert_eq!(after, before);
        // The owner retries after a lost reply.
        let mut again = before;
        assert_eq!(again.acquire('a'), Ok(Some(T(4))));
        assert_eq!(again.repair('a', T(9)), Ok(true));
        assert_eq!((again.lock, again.fence), (Some('a'), Some(9)));
        assert!(after.release(&'a'));
        assert_eq!(after, Node { lock: None, ..before });
    }

    #[test]
    fn a_counter_is_raised_and_never_lowered() {
        let mut node = node(Some('a'), Some(3), 3, 0);
        assert_eq!(node.raise(&'a', T(2)), Ok(false));
        assert_eq!(node.raise(&'a', T(3)), Ok(true));
        assert_eq!(node.raise(&'a', T(5)), Ok(true));
        assert_eq!((node.fence, node.max), (Some(5), 5));
        node.lock_vanishes();
        assert_eq!(node.raise(&'a', T(6)), Ok(false));
        assert_eq!(node.repair('a', T(8)), Ok(true));
        assert_eq!((node.fence, node.max), (Some(8), 8));
    }

    #[test]
    fn admission_raises_max_to_the_floor() {
        let mut node = node(None, Some(2), 4, 0);
        node.admit(7);
        assert_eq!((node.floor, node.max), (7, 7));
        assert_eq!(node.acquire('a'), Ok(Some(T(8))));
        node.admit(5);
        assert_eq!((node.floor, node.max), (7, 8));
    }

    #[test]
    fn max_is_rounded_up_to_a_full_step() {
        let mut node = Node { step: 4, ..node(None, None, 0, 0) };
        let mut observed = Vec::new();
        for _ in 0..9 {
            node.acquire('a').unwrap();
            node.lock_vanishes();
            observed.push((node.counter(), node.max));
        }
        let first = [1, 2, 3, 4].map(|number| (number, 4));
        let second = [5, 6, 7, 8].map(|number| (number, 8));
        assert_eq!(observed, [&first[..], &second, &[(9, 12)]].concat());
        // A new resource gets the same first token on all nodes whose `max` is in the same step. A
        // raise brings the other nodes into that step.
        let mut other = Node { fence: None, ..node };
        assert_eq!(other.acquire('b'), Ok(Some(T(13))));
        assert_eq!(other.max, 16);
        let mut late = Node { lock: Some('b'), fence: Some(5), max: 8, ..other };
        assert_eq!(late.raise(&'b', T(13)), Ok(true));
        assert_eq!(late.max, 16);
    }

    #[test]
    fn raise_repair_and_admission_round_up_max() {
        let within = Node { step: 4, ..node(Some('a'), Some(5), 6, 0) };
        let mut raised = within;
        assert_eq!(raised.raise(&'a', T(6)), Ok(true));
        assert_eq!(raised.max, 8);
        let mut refilled = Node { lock: None, ..within };
        assert_eq!(refilled.repair('b', T(6)), Ok(true));
        assert_eq!(refilled.max, 8);
        let mut admitted = Node { lock: None, ..within };
        admitted.admit(0);
        assert_eq!((admitted.floor, admitted.max), (0, 8));
        admitted.admit(9);
        assert_eq!((admitted.floor, admitted.max), (9, 12));
    }

    #[test]
    fn counter_below_the_floor_skips_ahead() {
        let at = |fence, floor| Node { step: 4, ..node(None, Some(fence), 12, floor) };
        for (counter, floor, goes_on, number) in
            [(6, 5, true, 7), (6, 6, true, 7), (6, 7, false, 8), (7, 8, false, 9), (8, 8, false, 9)]
        {
            let mut node = at(counter, floor);
            assert_eq!(node.goes_on(), goes_on, "{counter} at {floor}");
            assert_eq!(node.acquire('a'), Ok(Some(T(number))), "{counter} at {floor}");
        }
        assert!(!Node { step: 4, ..node(None, None, 12, 0) }.goes_on());
        assert!(!Node { step: 4, ..node(None, Some(LIMIT), LIMIT, 0) }.goes_on());
    }

    #[test]
    fn at_the_limit_nothing_is_written_and_a_release_still_works() {
        let below = node(None, Some(LIMIT - 1), LIMIT - 1, 0);
        let mut full = below;
        assert_eq!(full.acquire('a'), Ok(Some(T(LIMIT))));
        assert!(full.release(&'a'));

        let is_full = |before: Node| {
            let mut after = before;
            assert_eq!(after.acquire('b'), Err(AtLimit));
            assert_eq!(after, before);
        };
        is_full(full);
        is_full(node(None, Some(1), 1, LIMIT));
        is_full(node(None, None, LIMIT, 0));
        is_full(node(None, Some(LIMIT), 1, 0));
        // An exhausted `max` does not affect a resource with a smaller counter.
        assert_eq!(node(None, Some(1), LIMIT, 0).acquire('b'), Ok(Some(T(2))));

        let mut held = Node { lock: Some('a'), ..below };
        assert_eq!(held.raise(&'a', T(LIMIT + 1)), Err(AtLimit));
        assert_eq!(held, Node { lock: Some('a'), ..below });
        assert_eq!(held.raise(&'a', T(LIMIT)), Ok(true));
        held.lock_vanishes();
        assert_eq!(held.repair('b', T(LIMIT + 1)), Err(AtLimit));
        assert_eq!(held.repair('b', T(LIMIT)), Ok(true));
        assert_eq!(ahead(LIMIT - 2, 64), LIMIT);
        assert_eq!(ahead(LIMIT, 64), LIMIT);
    }
}
