//! Yields a lock to protocol v1 waiters, which are not in the servers' queues.
//!
//! To avoid starving them, about one release in eight notifies them. If one is waiting, the
//! releasing client then leaves the lock free for 20 ms.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use crate::{
    runtime::{Mutex, due_after},
    types::Key,
};

/// How long to yield a lock after notifying protocol v1 waiters, which cannot receive hand-offs.
const YIELD_FOR: Duration = Duration::from_millis(20);

/// The lock most recently yielded to protocol v1 waiters.
#[derive(Debug, Default)]
pub(crate) struct LegacyYield {
    is_due: AtomicBool,
    left: Mutex<Option<(Key, Instant)>>,
}

impl LegacyYield {
    /// Records that protocol v1 waiters were notified of this lock's release.
    pub(crate) fn note(&self, key: &Key) {
        let left = (key.clone(), due_after(YIELD_FOR));
        *self.left.lock() = Some(left);
        self.is_due.store(true, Ordering::Release);
    }

    /// If this lock was just yielded, waits until those waiters have had time to acquire it.
    pub(crate) async fn wait(&self, key: &Key) {
        if self.is_due.load(Ordering::Acquire) {
            let left = self.left.lock().clone();
            match left {
                Some((of, until)) if of == *key => sleep_until(until).await,
                Some((_, until)) if until > Instant::now() => {}
                _ => self.is_due.store(false, Ordering::Release),
            }
        }
    }
}
