//! Wakes a driver after a change that may affect its verdict.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll},
};

use futures::task::AtomicWaker;

/// Wakes one driver when any node changes. Drivers poll this on every iteration, where a `Notify`
/// would lock a mutex twice.
#[derive(Debug, Default)]
pub(crate) struct Notifier {
    is_notified: AtomicBool,
    driver: AtomicWaker,
}

impl Notifier {
    pub(super) fn notify(&self) {
        self.is_notified.store(true, Ordering::Release);
        self.driver.wake();
    }

    /// Consumes a pending notification, or registers the task to be woken by the next one.
    pub(crate) fn poll_notified(&self, context: &Context<'_>) -> Poll<()> {
        // Register before checking, so that a concurrent notification is not missed.
        self.driver.register(context.waker());
        if self.is_notified.swap(false, Ordering::Acquire) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}
