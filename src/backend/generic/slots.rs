//! Concurrency slots, of which a changing number may be used.

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

pub(super) struct Slots {
    count: usize,
    free: Semaphore,
    /// Held by the operation that is next, so that those behind it apply a later limit.
    turn: Mutex<()>,
}

impl Slots {
    pub(super) fn new(count: usize) -> Self {
        Self { count, free: Semaphore::new(count), turn: Mutex::new(()) }
    }

    /// Takes a slot once fewer than `limit` are in use. The limit must not be zero.
    pub(super) async fn take(&self, limit: impl Fn() -> usize) -> Option<SemaphorePermit<'_>> {
        let _turn = self.turn.lock().await;
        let unusable = self.count.saturating_sub(limit());
        let needed = u32::try_from(unusable).ok()?.saturating_add(1);
        self.free.acquire_many(needed).await.ok()?.split(1)
    }
}
