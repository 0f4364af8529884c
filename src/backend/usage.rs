//! Counts the work that relies on a lock, so that a shutdown can tell what it cancels, and what it
//! cannot stop.
//!
//! Work raises a count before it checks the lock's loss signal, and a shutdown reads the counts after
//! it has set that signal. The signal's mutex orders the two, so one of them always sees the other.

use std::sync::atomic::{AtomicU32, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// The closures and futures that have started under the lock, and have not ended.
    pub(crate) running: Count,
    /// The uses that dropping a future cannot end: polls in progress, and guards that are shared
    /// with other tasks.
    pub(crate) unstoppable: Count,
}

impl Usage {
    pub(super) fn has_work(&self) -> bool {
        !self.running.is_zero() || !self.unstoppable.is_zero()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU32);

impl Count {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Release);
    }

    pub(crate) fn is_zero(&self) -> bool {
        self.0.load(Ordering::Acquire) == 0
    }
}
