//! Selects the seeds of a search, and spreads them over the cores.

use std::{
    env,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

pub fn number(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

/// Selects the length of a search: short in a debug build, and long in a release build.
pub const fn short_or_long<T: Copy>(short: T, long: T) -> T {
    if cfg!(debug_assertions) { short } else { long }
}

pub fn from_and_runs() -> (u64, u64) {
    (number("FROM").unwrap_or(0), number("RUNS").unwrap_or(short_or_long(80, 20_000)))
}

/// Calls `check` for `runs` seeds starting at `from`, on all cores, until one call panics.
pub fn for_each_seed(from: u64, runs: u64, check: impl Fn(u64) + Sync) {
    struct EndAll<'a>(&'a AtomicU64, u64);

    impl Drop for EndAll<'_> {
        fn drop(&mut self) {
            self.0.store(self.1, Ordering::Relaxed);
        }
    }

    let (next, end) = (AtomicU64::new(from), from + runs);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                let _end_all = EndAll(&next, end);
                let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                seeds.take_while(|seed| *seed < end).for_each(&check);
            });
        }
    });
}
