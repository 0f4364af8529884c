//! Delays repeated operations as the [`outage`](super::outage) module decides.
//!
//! A waiting operation holds no lock or permit, because its caller may stop polling it.

use std::time::Duration;

use tokio::{sync::Notify, time::timeout};

use super::outage::{Evidence, Outage, RetryKind, pause};
use crate::runtime::{Clock, Moment, RandomSource, watch};

pub(crate) struct Retries {
    clock: Clock,
    random: RandomSource,
    /// Notifies only when an outage ends.
    outage: watch::Sender<Outage>,
    /// Notified when the node votes again, which ends the pause of each operation.
    pub(crate) recovered: Notify,
}

/// The consecutive failures of one operation.
#[derive(Default)]
pub(crate) struct Streak {
    since: Option<Moment>,
    /// The pause counts from the start of a try, so that a timeout does not lengthen it.
    retried: Option<Moment>,
    /// How long the latest pause lasted.
    pub(crate) paused: Duration,
}

impl Retries {
    pub(crate) fn new(clock: Clock, random: RandomSource) -> Self {
        Self { clock, random, outage: watch::Sender::default(), recovered: Notify::new() }
    }

    pub(crate) fn record(&self, evidence: Evidence) {
        self.outage.send_if_modified(|outage| outage.record(evidence, self.clock.now()));
    }

    /// Records a failure that only a write can disprove.
    #[cfg(any(feature = "etcd", feature = "postgres"))]
    pub(crate) fn record_failure(&self) {
        self.record(Evidence::Failed { is_put: true, retry_after: Duration::ZERO });
    }

    /// Ends the outage, and each operation's own pause.
    #[cfg(feature = "etcd")]
    pub(crate) fn recover(&self) {
        self.record(Evidence::Stored);
        self.recovered.notify_waiters();
    }

    /// Ends the current pauses, and lets no later operation wait for a turn.
    #[cfg(feature = "etcd")]
    pub(crate) fn disable(&self) {
        self.outage.send_replace(Outage::ignored());
        self.recovered.notify_waiters();
    }

    /// Whether the outage, if any, may still be a dropped connection or a quick restart.
    #[cfg(feature = "postgres")]
    pub(crate) fn is_brief(&self) -> bool {
        const BRIEF: Duration = Duration::from_secs(5);
        self.outage.borrow().duration(self.clock.now()) < BRIEF
    }

    pub(crate) fn has_failed_put(&self) -> bool {
        self.outage.borrow().has_failed_put
    }

    /// Resolves once the latest calls have succeeded.
    pub(crate) async fn outage_over(&self) {
        self.outage.subscribe().wait_for(Outage::is_over).await.ok();
    }

    /// Waits until a failed operation may be repeated. Returns `false` if `limit` elapses first.
    pub(crate) async fn wait(&self, kind: RetryKind, streak: &mut Streak, limit: Duration) -> bool {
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

    /// Waits for the kind's turn, which is immediate on a healthy backend. Returns `false` if `limit` elapses first.
    pub(crate) async fn turn(&self, kind: RetryKind, limit: Duration) -> bool {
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

#[cfg(all(test, feature = "etcd", feature = "postgres"))]
mod tests {
    use std::{cell::Cell, pin::pin};

    use futures::{FutureExt, future::join_all};
    use tokio::time::Instant;

    use super::*;

    const CALLS: u32 = 50;
    const SECOND: Duration = Duration::from_secs(1);

    fn retries() -> Retries {
        Retries::new(Clock::Tokio, RandomSource::System)
    }

    /// Runs attempts that never succeed, and counts their turns.
    async fn fail(retries: &Retries, turns: &Cell<u32>) {
        join_all((0..CALLS).map(async |_| {
            let mut streak = Streak::default();
            loop {
                retries.record_failure();
                retries.wait(RetryKind::Attempt, &mut streak, Duration::MAX).await;
                turns.update(|count| count.saturating_add(1));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }))
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn failing_calls_share_one_growing_pause_until_a_recovery() {
        let (retries, turns) = (retries(), Cell::new(0));
        let mut calls = pin!(fail(&retries, &turns));
        timeout(4 * SECOND, &mut calls).await.ok();
        assert!(retries.is_brief());
        timeout(6 * SECOND, &mut calls).await.ok();
        assert!(turns.replace(0) > 10 && !retries.is_brief());
        timeout(60 * SECOND, &mut calls).await.ok();
        assert!((23..=41).contains(&turns.replace(0)));

        retries.recover();
        timeout(SECOND / 10, &mut calls).await.ok();
        assert!(turns.get() >= CALLS - 1, "{turns:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_that_never_succeed_do_not_starve_other_kinds() {
        let (retries, turns) = (retries(), Cell::new(0));
        let mut calls = pin!(fail(&retries, &turns));
        for kind in [RetryKind::Release, RetryKind::Probe, RetryKind::Wait, RetryKind::Round] {
            timeout(20 * SECOND, &mut calls).await.ok();
            let started = Instant::now();
            assert!(retries.turn(kind, Duration::MAX).await && started.elapsed().is_zero());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_needs_no_turn() {
        let retries = retries();
        retries.disable();
        for _ in 0..3 {
            retries.record_failure();
            assert_eq!(retries.turn(RetryKind::Wait, Duration::MAX).now_or_never(), Some(true));
        }
    }
}
