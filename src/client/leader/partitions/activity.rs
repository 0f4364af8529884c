//! What a term's work is doing, as the balancer sees it from another thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// Counts the starts and ends of the work's polls, and its checks of the stop signal.
    steps: AtomicU64,
    /// Whether the work has yielded, and waits for its next poll.
    is_suspended: AtomicBool,
    has_failed_quickly: AtomicBool,
}

/// How far the work had come at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress(u64);

impl Progress {
    pub(super) fn has_started(self) -> bool {
        self != Self::default()
    }
}

impl Activity {
    /// Records one poll of the work.
    pub(super) fn during_poll<T>(&self, poll: impl FnOnce() -> T) -> T {
        self.step();
        self.is_suspended.store(false, Ordering::Relaxed);
        let output = poll();
        self.is_suspended.store(true, Ordering::Relaxed);
        self.step();
        output
    }

    /// Records that the work is not blocked.
    pub(super) fn step(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn progress(&self) -> Progress {
        Progress(self.steps.load(Ordering::Relaxed))
    }

    /// Whether the work has been in one poll since `observed`, or still waits for its first.
    pub(super) fn is_stuck_since(&self, observed: Progress) -> bool {
        !self.is_suspended.load(Ordering::Relaxed) && self.progress() == observed
    }

    pub(super) fn record_quick_failure(&self) {
        self.has_failed_quickly.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_failed_quickly(&self) -> bool {
        self.has_failed_quickly.load(Ordering::Relaxed)
    }
}
