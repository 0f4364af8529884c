//! Run modes: full, quick and smoke.

use std::{future, thread, time::Duration};

use tokio::runtime::{Builder, Handle, Runtime};

/// Determines the durations and settings of the scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    Full,
    /// Rough results for all settings.
    Quick,
    /// Only the first setting of each scenario, to check that it runs.
    Smoke,
}

impl Plan {
    /// Returns `full` for a full run and `quick` otherwise.
    pub fn pick<T>(self, full: T, quick: T) -> T {
        if self == Self::Full { full } else { quick }
    }

    /// Like `pick`, for durations in milliseconds.
    pub fn ms(self, full: u64, quick: u64) -> Duration {
        Duration::from_millis(self.pick(full, quick))
    }

    /// Returns the settings to measure.
    pub fn settings<T>(self, all: &[T]) -> &[T] {
        if self == Self::Smoke { &all[..1] } else { all }
    }
}

/// Rotates the order in each repetition to avoid ordering bias.
pub fn in_turn<T: Copy>(all: &[T], repetition: usize) -> impl Iterator<Item = T> {
    all.iter().copied().cycle().skip(repetition % all.len()).take(all.len())
}

/// Creates a runtime with one worker per core, like a typical service.
pub fn runtime() -> Runtime {
    Builder::new_multi_thread().enable_all().build().expect("a runtime")
}

/// Drives a single-threaded runtime on a new thread until the process exits.
pub fn on_new_thread(runtime: Runtime) -> Handle {
    let handle = runtime.handle().clone();
    thread::spawn(move || runtime.block_on(future::pending::<()>()));
    handle
}
