//! Waits between the attempts on a lock, for a notification or until the next poll.

use std::{future::pending, time::Duration};

use tokio::time::{sleep, timeout};

use super::{
    attempt::Refusal,
    claims::ClaimGuard,
    queue::REFRESH_AFTER,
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
    moved: Moment,
    /// When the waiter was last known to be queued, or began to wait.
    queued: Moment,
    was_notified: bool,
}

impl Pacing {
    pub(super) fn new(now: Moment) -> Self {
        Self { latest: None, moved: now, queued: now, was_notified: false }
    }

    /// The version of the lock that the latest attempt found.
    pub(super) fn seen(&self) -> Option<Observation> {
        self.latest?.lock
    }

    pub(super) fn is_starved(&self, now: Moment) -> bool {
        self.latest.is_some_and(|refusal| refusal.must_join)
            && now.since(self.queued) >= STARVED_AFTER
    }

    /// Waits until the next attempt is worthwhile, but no longer than `left`.
    pub(super) async fn wait(
        &mut self,
        session: &Session,
        name: &str,
        claim: &ClaimGuard,
        refusal: Refusal,
        left: Duration,
    ) {
        let (calls, previous) = (&session.calls, self.latest.replace(refusal));
        let now = calls.clock.now();
        if previous.is_none_or(|previous| previous.ahead != refusal.ahead) {
            self.moved = now;
        }
        if !refusal.must_join {
            self.queued = now;
        }
        let poll = turn::poll_interval(refusal.ahead, now.since(self.moved), session.polling.len());
        let is_unchanged = previous.is_some_and(|previous| {
            (previous.lock, previous.queue) == (refusal.lock, refusal.queue)
        });
        // A store whose notifications always fire must not cause a busy loop.
        let is_spurious = std::mem::take(&mut self.was_notified) && is_unchanged;
        let (Turn::Held(until_turn) | Turn::Reserved(until_turn), false) =
            (refusal.turn, refusal.must_join || is_spurious)
        else {
            return sleep(poll.min(left)).await;
        };
        let interval = match calls.profile.has_notifications {
            true if calls.is_in_process() => REFRESH_AFTER.div_f64(2.0),
            true => RECHECK_INTERVAL,
            false => poll,
        };
        let queue_changed = async {
            match refusal.turn {
                Turn::Reserved(_) => {
                    calls.changed(&session.keys.queue(name), refusal.queue).await;
                }
                Turn::Held(_) | Turn::Ours => pending().await,
            }
        };
        let changed = async {
            tokio::select! {
                biased;
                () = calls.changed(&claim.0.key, refusal.lock.map(|lock| lock.version)) => {}
                () = queue_changed => {}
            }
        };
        self.was_notified = timeout(interval.min(until_turn).min(left), changed).await.is_ok();
    }
}
