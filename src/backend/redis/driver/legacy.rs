//! Yields a lock to protocol v1 waiters, which are not in the servers' queues.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use crate::{runtime::clock::due_after, types::resource::Key};

/// How long this client leaves a lock to clients of the first release after it called them. Nodes do not hand locks
/// over to them.
const YIELD_FOR: Duration = Duration::from_millis(20);

/// The last lock that was left to clients of the first release.
#[derive(Debug, Default)]
pub(crate) struct LegacyYield {
    is_due: AtomicBool,
    left: Mutex<Option<(Key, Instant)>>,
}

impl LegacyYield {
    /// Clients of the first release were called for this lock.
    pub(crate) fn note(&self, key: &Key) {
        let left = (key.clone(), due_after(YIELD_FOR));
        *self.left.lock().unwrap_or_else(PoisonError::into_inner) = Some(left);
        self.is_due.store(true, Ordering::Release);
    }

    /// Waits until these clients had time to try, if this lock was left to them.
    pub(crate) async fn wait(&self, key: &Key) {
        if self.is_due.load(Ordering::Acquire) {
            let left = self.left.lock().unwrap_or_else(PoisonError::into_inner).clone();
            match left {
                Some((of, until)) if of == *key => sleep_until(until).await,
                Some((_, until)) if until > Instant::now() => {}
                _ => self.is_due.store(false, Ordering::Release),
            }
        }
    }
}
