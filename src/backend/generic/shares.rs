//! Decides how many operations of each class may call the store at once.
//!
//! The classes share one total, which [`Profile::concurrency`] documents. Renewals may *borrow* the
//! slots of the other classes, except for a minimum, so that a distant store can hold more locks.
//!
//! On a store that serves one call at a time, more calls only wait longer, until they time out.
//! Renewals therefore borrow slots only once the store has served several of them in about the time
//! of one write.

use std::time::Duration;

use crate::backend::store::Profile;

/// Renewals use as many slots as the store can serve in this multiple of its fastest write, and in
/// at most `TARGET_LATENCY`.
const TARGET_WRITES: u32 = 4;
const TARGET_LATENCY: Duration = Duration::from_secs(1);
/// A slower renewal ends the borrowing. A store that becomes half as fast stays within this.
const MAX_LATENCY: Duration = Duration::from_secs(2);

/// Each class keeps some slots, so that a burst or a stall in one cannot crowd out the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Renewal,
    /// Releases, tickets and job records, for which a caller waits.
    Holder,
    /// Background releases.
    Cleanup,
    Acquire,
}

impl Class {
    /// The order in which the classes get a free slot. Releases precede the acquisitions that cause them.
    pub(super) const BY_PRIORITY: [Self; 4] =
        [Self::Renewal, Self::Holder, Self::Cleanup, Self::Acquire];
}

/// One value for each [`Class`].
#[derive(Debug, Default)]
pub(super) struct PerClass<T> {
    renewal: T,
    holder: T,
    cleanup: T,
    acquire: T,
}

impl<T> PerClass<T> {
    pub(super) fn of(&mut self, class: Class) -> &mut T {
        match class {
            Class::Renewal => &mut self.renewal,
            Class::Holder => &mut self.holder,
            Class::Cleanup => &mut self.cleanup,
            Class::Acquire => &mut self.acquire,
        }
    }
}

impl PerClass<usize> {
    fn total(&self) -> usize {
        let others = [self.holder, self.cleanup, self.acquire];
        others.into_iter().fold(self.renewal, usize::saturating_add)
    }
}

#[derive(Debug)]
pub(super) struct Shares {
    /// The slots of each other class that renewals never borrow.
    minimum: usize,
    /// The most slots that each of those classes may use.
    maximum: usize,
    /// The most slots that acquisitions and background releases may each use while renewals queue.
    yielding: usize,
    /// The slots that are not part of a minimum.
    shared: usize,
    own_renewals: usize,
    /// The most slots that the store has shown it can serve beyond `own_renewals`.
    earned: usize,
    /// Whether a slow or failed renewal keeps later ones from using those slots.
    is_suspended: bool,
    max_borrowed: usize,
    /// The fastest write since the store was last idle.
    fastest_write: Duration,
}

impl Shares {
    pub(super) fn new(profile: &Profile) -> Self {
        let maximum = profile.concurrency;
        let minimum = maximum.div_ceil(4);
        let spare = maximum.saturating_sub(minimum).saturating_mul(3);
        let own_renewals = profile.renewal_concurrency();

        // A store that batches renewals already has slots for as many as its batches can carry.
        let has_batches = profile.renewal_factor > 1;
        let max_borrowed = if has_batches { 0 } else { spare };
        Self {
            minimum,
            maximum,
            yielding: maximum.div_ceil(8),
            shared: own_renewals.saturating_add(spare),
            own_renewals,
            earned: 0,
            is_suspended: false,
            max_borrowed,
            fastest_write: Duration::MAX,
        }
    }

    /// How many slots renewals may use in addition to their own.
    pub(super) fn borrowed(&self) -> usize {
        if self.is_suspended { 0 } else { self.earned }
    }

    /// Whether another operation of `class` may start beside those that are `running`.
    pub(super) fn admits(
        &self,
        class: Class,
        running: &PerClass<usize>,
        has_queued_renewals: bool,
    ) -> bool {
        let has_shared_slot = self.shared_in_use(running) < self.shared;
        let has_slot =
            |running| running < self.minimum || (running < self.maximum && has_shared_slot);
        // Queued renewals go first, because a store with one writer serves all classes alike.
        let must_yield = |running| has_queued_renewals && running >= self.yielding;
        match class {
            Class::Renewal => {
                let limit = self.own_renewals.saturating_add(self.borrowed());
                running.renewal < limit && has_shared_slot
            }
            Class::Holder => has_slot(running.holder),
            Class::Cleanup => has_slot(running.cleanup) && !must_yield(running.cleanup),
            Class::Acquire => has_slot(running.acquire) && !must_yield(running.acquire),
        }
    }

    fn shared_in_use(&self, running: &PerClass<usize>) -> usize {
        let others = [running.holder, running.cleanup, running.acquire];
        let above_minimum = others.into_iter().map(|count| count.saturating_sub(self.minimum));
        above_minimum.fold(running.renewal, usize::saturating_add)
    }

    /// Records a write that succeeded after `latency`. Its operation is still `running`.
    pub(super) fn write_succeeded(&mut self, latency: Duration, running: &PerClass<usize>) {
        // Starting over lets the client follow a store that has become slower.
        let is_last = running.total() <= 1;
        self.fastest_write = if is_last { latency } else { self.fastest_write.min(latency) };
    }

    /// Records a renewal that succeeded after `latency`, and had started behind `ahead` others.
    pub(super) fn renewal_succeeded(&mut self, ahead: usize, latency: Duration) {
        if latency > MAX_LATENCY {
            self.stop_borrowing();
            return;
        }

        // The store has served about `ahead` renewals within `latency`.
        let spare_within = |time: Duration| {
            let served = time.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX));
            let capacity = served.as_micros().checked_div(latency.as_micros()).unwrap_or(0);
            usize::try_from(capacity).unwrap_or(usize::MAX).saturating_sub(self.own_renewals)
        };
        let target = self.fastest_write.saturating_mul(TARGET_WRITES);
        let is_parallel = spare_within(target) > 0;
        let spare = spare_within(target.min(TARGET_LATENCY)).min(self.max_borrowed);

        // The client's locks may depend on the earned slots, even if the store is now too slow to
        // earn them again.
        self.earned = self.earned.max(spare);
        self.is_suspended &= !is_parallel;
    }

    /// Limits renewals to their own slots, until the store serves them together again.
    pub(super) fn stop_borrowing(&mut self) {
        self.is_suspended = true;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn shares(concurrency: usize) -> Shares {
        Shares::new(&Profile { concurrency, ..Profile::new("store") })
    }

    #[test]
    fn renewals_borrow_only_from_a_store_that_serves_them_together() {
        let busy = PerClass { renewal: 8, ..PerClass::default() };
        let mut shares = shares(8);
        shares.write_succeeded(MS(100), &busy);
        for (ahead, latency, borrowed) in
            [(0, 100, 0), (7, 700, 0), (7, 200, 6), (13, 1_900, 6), (7, 100, 18), (25, 2_001, 0)]
        {
            shares.write_succeeded(MS(latency), &busy);
            shares.renewal_succeeded(ahead, MS(latency));
            assert_eq!(shares.borrowed(), borrowed, "behind {ahead} in {latency} ms");
        }

        // Borrowing resumes on a store that has moved further away, but not on one with a single writer.
        shares.write_succeeded(MS(900), &PerClass { renewal: 1, ..PerClass::default() });
        shares.renewal_succeeded(2, MS(1_800));
        assert_eq!(shares.borrowed(), 0);
        shares.renewal_succeeded(7, MS(900));
        assert_eq!(shares.borrowed(), 18);
    }

    proptest! {
        #[test]
        fn classes_keep_their_minimum_within_the_documented_total(
            concurrency in 1_usize..12,
            steps in prop::collection::vec((0_usize..4, prop::bool::weighted(0.8)), 0..300),
        ) {
            let mut shares = shares(concurrency);
            shares.renewal_succeeded(100, MS(1));
            let mut running = PerClass::<usize>::default();
            for (class, is_start) in steps {
                let class = Class::BY_PRIORITY[class];
                if !is_start {
                    *running.of(class) = running.of(class).saturating_sub(1);
                } else if shares.admits(class, &running, false) {
                    *running.of(class) += 1;
                } else if class == Class::Renewal {
                    prop_assert!(running.renewal >= concurrency);
                } else {
                    prop_assert!(*running.of(class) >= concurrency.div_ceil(4));
                }

                let others = [running.holder, running.cleanup, running.acquire];
                prop_assert!(others.iter().all(|count| *count <= concurrency));
                prop_assert!(running.total() <= 4 * concurrency);
            }
        }
    }
}
