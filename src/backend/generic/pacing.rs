//! Waits between the attempts on a lock, for a notification or until the next poll.
//!
//! A free lock is briefly *reserved* for the earlier waiters in its queue.

use std::{future::pending, mem, time::Duration};

use tokio::time::{sleep, timeout};

use super::{
    attempt::{QueueObservation, Refusal},
    calls::Calls,
    claims::ClaimGuard,
    queue::{HEARTBEAT, REFRESH_AFTER},
    session::Session,
    turn::{self, Observation, Turn},
};
use crate::runtime::Moment;

/// How often a waiter reads the lock if the store has notifications, in case one is lost.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A waiter that has failed to join the queue for this long requests that another one adds it.
const STARVED_AFTER: Duration = Duration::from_millis(500);

/// Times the attempts of one waiter.
pub(super) struct Pacing {
    latest: Option<Refusal>,
    /// When the waiter's position last changed.
    at_position_since: Moment,
    /// When the waiter was last known to be queued, or began to wait.
    queued: Moment,
    was_notified: bool,
}

impl Pacing {
    pub(super) fn new(now: Moment) -> Self {
        Self { latest: None, at_position_since: now, queued: now, was_notified: false }
    }

    /// The version of the lock that the latest attempt found.
    pub(super) fn seen(&self) -> Option<Observation> {
        self.latest?.lock
    }

    pub(super) fn seen_queue(&self) -> Option<QueueObservation> {
        Some(self.latest?.queue)
    }

    pub(super) fn is_starved(&self, now: Moment) -> bool {
        self.latest.is_some_and(|refusal| refusal.has_conflicted)
            && now.since(self.queued) >= STARVED_AFTER
    }

    /// Whether the latest refusal had the same reason, holder and queue position.
    pub(super) fn is_repeated(&self, refusal: &Refusal) -> bool {
        self.latest.is_some_and(|latest| {
            mem::discriminant(&latest.turn) == mem::discriminant(&refusal.turn)
                && latest.owner == refusal.owner
                && latest.ahead == refusal.ahead
        })
    }

    /// Waits after a `refusal` until the lock changes, its TTL or reservation ends, or the next
    /// read is due. Waits no longer than `left`.
    pub(super) async fn wait(
        &mut self,
        session: &Session,
        name: &str,
        claim: &ClaimGuard,
        refusal: Refusal,
        left: Duration,
    ) {
        let calls = &session.calls;
        let now = calls.clock.now();
        // A notification was spurious if the attempt after it found no change.
        let follows_notification = mem::take(&mut self.was_notified);
        let is_spurious = follows_notification && self.is_unchanged(&refusal);
        self.record(refusal, now);

        // A waiter polls less often if it is far back in the queue or has not moved for a while.
        let time_at_position = now.since(self.at_position_since);
        let client_waiters = session.polling.len();
        let poll = turn::poll_interval(refusal.ahead, time_at_position, client_waiters);

        // A conflicting write must be repeated even if the lock does not change, and spurious
        // notifications could cause a busy loop. In both cases, sleep until the next poll.
        if refusal.has_conflicted || is_spurious {
            return sleep(poll.min(left)).await;
        }
        let until_turn = match refusal.turn {
            Turn::Held(until_turn) | Turn::Reserved(until_turn) => until_turn,
            // A waiter is refused on its own turn only if its writes conflicted.
            Turn::Ours => return sleep(poll.min(left)).await,
        };

        let mut until_next_read = read_interval(calls, poll);
        if refusal.has_readers {
            until_next_read = until_next_read.min(HEARTBEAT);
        }
        let max_wait = until_next_read.min(until_turn).min(left);
        let changed = wait_for_change(session, name, claim, &refusal);
        self.was_notified = timeout(max_wait, changed).await.is_ok();
    }

    /// Whether the latest refusal found the same versions of the lock and its queue.
    fn is_unchanged(&self, refusal: &Refusal) -> bool {
        self.latest
            .is_some_and(|latest| latest.lock == refusal.lock && latest.queue == refusal.queue)
    }

    fn record(&mut self, refusal: Refusal, now: Moment) {
        let previous = self.latest.replace(refusal);
        if previous.is_none_or(|previous| previous.ahead != refusal.ahead) {
            self.at_position_since = now;
        }
        if !refusal.has_conflicted {
            self.queued = now;
        }
    }
}

/// Waits until this client releases the lock that `refusal` found, or the store signals a change to it or its queue.
async fn wait_for_change(session: &Session, name: &str, claim: &ClaimGuard, refusal: &Refusal) {
    let calls = &session.calls;
    // The queue is watched only while the lock is free but reserved for an earlier waiter,
    // which may leave.
    let queue_changed = async {
        match refusal.turn {
            Turn::Reserved(_) => {
                calls.changed(&session.keys.queue(name), refusal.queue.version).await;
            }
            Turn::Held(_) | Turn::Ours => pending().await,
        }
    };

    tokio::select! {
        biased;
        () = session.claims.released(refusal.owner) => {}
        () = calls.changed(&claim.0.key, refusal.lock.map(|lock| lock.version)) => {}
        () = queue_changed => {}
    }
}

/// How often a queued waiter reads the lock if no notification arrives.
fn read_interval(calls: &Calls, poll: Duration) -> Duration {
    if !calls.profile.has_notifications {
        poll
    } else if calls.is_in_process() {
        // No notification is lost, so the waiter only has to keep the queue from expiring.
        REFRESH_AFTER.div_f64(2.0)
    } else {
        RECHECK_INTERVAL
    }
}
