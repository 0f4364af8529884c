//! Limits how many of a client's acquisitions reach the nodes at once.
//!
//! New waiters, polling waiters and the non-waiting callers of any one name each get a quarter of
//! `max_in_flight`. No burst of waiters, and no load on a single name, can therefore use up a
//! node's capacity for acquisitions. Tickets get the same share of the capacity for held locks.

use std::{pin::pin, time::Duration};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout_at},
};

use crate::{backend::local_queue::LocalQueues, runtime::due_after, types::Key};

/// The bounds of the interval at which a queued waiter checks whether the nodes are idle.
const MIN_RECHECK: Duration = Duration::from_millis(20);
const MAX_RECHECK: Duration = Duration::from_secs(1);

/// The local queues of one client.
#[derive(Debug)]
pub(super) struct Throttle {
    /// The waiters that have an entry in the nodes' queues.
    pub(crate) waiters: LocalQueues,
    /// The attempts in flight that do not wait.
    pub(super) tries: LocalQueues,
    first_requests: Semaphore,
    polls: Semaphore,
    tickets: Semaphore,
    pub(super) share: usize,
}

/// The pool from which a waiter's request takes its permit.
#[derive(Clone, Copy)]
pub(super) enum Pool {
    FirstRequests,
    /// Later requests. They must not wait behind a burst of new waiters, because queue entries
    /// expire after 5 s.
    Polls,
    /// Detaching and resuming.
    Tickets,
}

/// Permission for a waiter to have a request in flight.
pub(crate) struct Permit<'a> {
    _slot: Option<SemaphorePermit<'a>>,
}

impl Throttle {
    pub(crate) fn new(max_in_flight: usize) -> Self {
        let share = max_in_flight.div_ceil(4).min(Semaphore::MAX_PERMITS);
        Self {
            waiters: LocalQueues::of_waiters(),
            tries: LocalQueues::new(share),
            first_requests: Semaphore::new(share),
            polls: Semaphore::new(share),
            tickets: Semaphore::new(share),
            share,
        }
    }

    /// Whether this many requests in flight leave most of a share unused.
    pub(super) fn is_idle(&self, in_flight: usize) -> bool {
        in_flight < self.share.div_ceil(2)
    }

    /// Waits until `end` for permission to send a request.
    ///
    /// A future that is no longer polled, as in a buffered stream, keeps its slot. A waiter
    /// therefore proceeds without a slot if `in_flight` shows that the nodes are nearly idle.
    pub(super) async fn permit(
        &self,
        key: &Key,
        pool: Pool,
        end: Instant,
        in_flight: impl Fn() -> usize,
    ) -> Option<Permit<'_>> {
        let slots = match pool {
            Pool::FirstRequests => &self.first_requests,
            Pool::Polls => &self.polls,
            Pool::Tickets => &self.tickets,
        };
        if let Ok(slot) = slots.try_acquire() {
            return Some(Permit { _slot: Some(slot) });
        }
        // Boxed, because every acquisition would otherwise pay for the size of this future.
        Box::pin(self.wait_for_permit(key, slots, end, in_flight)).await
    }

    /// Waits for one of the `slots`. Returns `None` if `end` comes first.
    ///
    /// Futures that are no longer polled can occupy every slot. This therefore checks at growing
    /// intervals whether the nodes are nearly idle, and if so returns a permit without a slot.
    async fn wait_for_permit<'a>(
        &self,
        key: &Key,
        slots: &'a Semaphore,
        end: Instant,
        in_flight: impl Fn() -> usize,
    ) -> Option<Permit<'a>> {
        let mut queued = pin!(slots.acquire());
        let mut recheck = MIN_RECHECK;
        loop {
            if self.is_idle(in_flight()) {
                return Some(Permit { _slot: None });
            }
            if Instant::now() >= end {
                return None;
            }

            let is_first_wait = recheck == MIN_RECHECK;
            if is_first_wait {
                tracing::debug!(lock = key.as_str(), "request deferred by max_in_flight");
            }
            if let Ok(slot) = timeout_at(due_after(recheck).min(end), &mut queued).await {
                return Some(Permit { _slot: slot.ok() });
            }
            recheck = recheck.saturating_mul(4).min(MAX_RECHECK);
        }
    }
}
