//! Limits how many slots of a distributed semaphore a client extends to their full TTL.
//!
//! A client queues for more slots than it has callers, and several can be handed to it at once. If it
//! were paused after extending all of them, it would block them for the full TTL. Each extension
//! therefore needs a *turn*, and there is one turn per caller.
//!
//! The limit only aids availability, and is not strict. A slot whose hand-off has failed is requested
//! again with its full TTL and without a turn, because waiting with one would keep free slots unused.
//! Turns apply only where a waiter queues with a brief TTL, on Redis and etcd.

use tokio::sync::Semaphore;

use crate::runtime::Mutex;

pub(crate) struct SlotTurns {
    available: Semaphore,
    /// The number of turns that are available or in use.
    issued: Mutex<usize>,
}

impl SlotTurns {
    pub(crate) fn new() -> Self {
        Self { available: Semaphore::new(0), issued: Mutex::default() }
    }

    /// Adjusts the number of turns to that of the callers. A turn in use cannot be withdrawn.
    pub(crate) fn issue(&self, callers: usize) {
        let mut issued = self.issued.lock();
        if callers >= *issued {
            self.available.add_permits(callers.saturating_sub(*issued));
            *issued = callers;
        } else {
            let withdrawn = self.available.forget_permits(issued.saturating_sub(callers));
            *issued = issued.saturating_sub(withdrawn);
        }
    }

    /// Waits for a turn, and runs `extension`. An extended slot serves a caller, and so uses the turn
    /// up. If the extension returns `None` or is cancelled, the turn passes to another slot.
    pub(in crate::backend) async fn run<T>(
        &self,
        extension: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let turn = self.available.acquire().await.ok()?;
        let extended = extension.await?;

        turn.forget();
        let mut issued = self.issued.lock();
        *issued = issued.saturating_sub(1);
        Some(extended)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    /// Offers ten slots, and returns how many of them are extended.
    fn extended_slots(turns: &SlotTurns) -> usize {
        (0..10).filter(|_| turns.run(ready(Some(()))).now_or_never().is_some()).count()
    }

    #[test]
    fn each_caller_gets_one_extended_slot() {
        let turns = SlotTurns::new();
        for callers in [2, 2, 0, 3] {
            turns.issue(5);
            turns.issue(callers);
            assert_eq!(extended_slots(&turns), callers);
        }
    }

    #[test]
    fn failed_or_cancelled_extension_keeps_the_number_of_turns() {
        let turns = SlotTurns::new();
        turns.issue(1);
        assert_eq!(turns.run(ready(None::<()>)).now_or_never(), Some(None));
        assert_eq!(turns.run(pending::<Option<()>>()).now_or_never(), None);

        turns.issue(1);
        assert_eq!(extended_slots(&turns), 1);
    }
}
