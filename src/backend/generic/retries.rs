//! Delays repeated operations as the [`outage`](super::outage) module decides.
//!
//! A waiting operation holds no lock or permit, because its caller may stop polling it.

use std::time::Duration;

use tokio::{sync::Notify, time::timeout};

use super::outage::{Evidence, Outage, RetryKind, pause};
use crate::runtime::{Clock, Moment, RandomSource, watch};

pub(super) struct Retries {
    clock: Clock,
    random: RandomSource,
    /// Notifies only when an outage ends.
    outage: watch::Sender<Outage>,
    /// Notified when the node votes again, which ends the pause of each operation.
    pub(super) recovered: Notify,
}

/// The consecutive failures of one operation.
#[derive(Default)]
pub(super) struct Streak {
    since: Option<Moment>,
    /// The pause counts from the start of a try, so that a timeout does not lengthen it.
    retried: Option<Moment>,
    /// How long the latest pause lasted.
    pub(super) paused: Duration,
}

impl Retries {
    pub(super) fn new(clock: Clock, random: RandomSource) -> Self {
        Self { clock, random, outage: watch::Sender::default(), recovered: Notify::new() }
    }

    pub(super) fn record(&self, evidence: Evidence) {
        self.outage.send_if_modified(|outage| outage.record(evidence, self.clock.now()));
    }

    pub(super) fn has_failed_put(&self) -> bool {
        self.outage.borrow().has_failed_put
    }

    /// Resolves once the latest calls have succeeded.
    pub(super) async fn outage_over(&self) {
        self.outage.subscribe().wait_for(Outage::is_over).await.ok();
    }

    /// Waits until a failed operation may be repeated. Returns `false` if `limit` elapses first.
    pub(super) async fn wait(&self, kind: RetryKind, streak: &mut Streak, limit: Duration) -> bool {
        let called = self.clock.now();
        let randomness = self.random.percent();

        // The operation's own pause comes first, and then the one that it shares with its kind.
        let failing_for = called.since(*streak.since.get_or_insert(called));
        let due = streak.retried.unwrap_or(called).plus(pause(failing_for, randomness));
        timeout(due.since(called).min(limit), self.recovered.notified()).await.ok();

        let left = limit.saturating_sub(self.clock.now().since(called));
        let has_turn = self.turn(kind, left).await;

        let now = self.clock.now();
        streak.retried = Some(now);
        streak.paused = now.since(called);
        has_turn
    }

    /// Waits for the kind's turn, which is immediate on a healthy store. Returns `false` if `limit` elapses first.
    pub(super) async fn turn(&self, kind: RetryKind, limit: Duration) -> bool {
        let called = self.clock.now();
        let randomness = self.random.percent();
        let mut ended = self.outage.subscribe();
        loop {
            let now = self.clock.now();
            let mut turn = Ok(());
            self.outage.send_if_modified(|outage| {
                turn = outage.take_turn(kind, now, randomness);
                // Only the end of an outage wakes the other operations.
                false
            });

            let Err(delay) = turn else { return true };
            let left = limit.saturating_sub(now.since(called));
            if left.is_zero() {
                return false;
            }
            timeout(delay.min(left), ended.changed()).await.ok();
        }
    }
}
