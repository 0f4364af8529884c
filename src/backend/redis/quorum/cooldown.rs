//! Leaves a raw lock key free for a while after each release.
//!
//! Clients of other libraries poll, and leave no trace while they wait. They would never find the key free if this
//! client acquired it again immediately.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep_until};

use crate::{
    runtime::{Mutex, MutexGuard, due_after},
    types::Key,
};

const MIN_COOLDOWN: Duration = Duration::from_millis(1);
/// Exceeds the mean polling interval of rslock and redis-py, which is 100 ms.
const MAX_COOLDOWN: Duration = Duration::from_millis(120);
/// The extra delay of a new waiter, so that a task in a loop cannot starve this client's other waiters.
const NEW_WAITER_DELAY: Duration = Duration::from_millis(1);

/// The raw locks that this client has recently released.
#[derive(Debug, Default)]
pub(crate) struct Cooldowns(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    ends: BTreeMap<Key, Instant>,
    /// The size at which past cooldowns are removed.
    prune_at: usize,
}

impl Cooldowns {
    /// Starts a cooldown that lasts as long as the lock was held, within limits.
    pub(crate) fn start(&self, key: &Key, held_for: Duration) {
        let mut state = self.state();
        if state.ends.len() >= state.prune_at {
            let now = Instant::now();
            state.ends.retain(|_, end| *end > now);
            state.prune_at = state.ends.len().saturating_mul(2);
        }
        state.ends.insert(key.clone(), due_after(held_for.clamp(MIN_COOLDOWN, MAX_COOLDOWN)));
    }

    /// Waits until the lock's cooldown ends, or at most until `deadline`.
    pub(super) async fn wait(&self, key: &Key, is_new_waiter: bool, deadline: Instant) {
        if let Some(end) = self.end_for_waiter(key, is_new_waiter) {
            tracing::trace!(lock = key.as_str(), "waiting for the cooldown of a raw key");
            sleep_until(end.min(deadline)).await;
        }
    }

    /// Returns when a waiter may request the lock, or `None` if it may do so now.
    fn end_for_waiter(&self, key: &Key, is_new_waiter: bool) -> Option<Instant> {
        let cooldown_end = *self.state().ends.get(key)?;
        let delay = if is_new_waiter { NEW_WAITER_DELAY } else { Duration::ZERO };
        let end = cooldown_end.checked_add(delay)?;
        (end > Instant::now()).then_some(end)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
