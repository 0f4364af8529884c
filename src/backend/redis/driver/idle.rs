//! Detects a connection that was idle because the process was frozen, as on a serverless platform.
//!
//! A gateway may have dropped it without notice. It is therefore replaced at its first timeout, and
//! the error names that cause.

use std::{sync::Arc, time::Duration};

use crate::runtime::{Moment, Mutex};

/// A running client inspects its node every few seconds.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// Shared by a driver's worker and its handle.
#[derive(Clone, Debug, Default)]
pub(super) struct Idleness(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// When the open connection was last known to work.
    used: Option<Moment>,
    /// When an idle connection was last given up.
    ended: Option<Moment>,
}

impl Idleness {
    pub(super) fn used(&self, now: Moment) {
        self.0.lock().used = Some(now);
    }

    pub(super) fn disconnected(&self, now: Moment) {
        let mut state = self.0.lock();
        if state.is_idle(now) {
            state.ended = Some(now);
        }
        state.used = None;
    }

    /// Whether the connection that was open `at` that time was idle, and has not worked since.
    pub(super) fn was_idle(&self, at: Moment) -> bool {
        let state = self.0.lock();
        state.is_idle(at) || state.ended >= Some(at)
    }

    pub(super) fn is_idle(&self, now: Moment) -> bool {
        self.0.lock().is_idle(now)
    }
}

impl State {
    fn is_idle(&self, now: Moment) -> bool {
        self.used.is_some_and(|used| now.since(used) >= IDLE_AFTER)
    }
}
