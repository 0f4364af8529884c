//! Slows down a client's repeated attempts, repeated releases and probes while the server keeps failing them.
//!
//! The pause grows with the length of the outage, and the first call that recovers ends it for all others.
//! A call's first request, renewals, job records and the shutdown never wait here.

use std::time::Duration;

use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use crate::runtime::{Backoff, RandomSource, watch};

/// The length of an outage at which the pauses stop growing.
const RAMP: Duration = Duration::from_secs(10);
/// The longest mean pause between the retries of all calls. A retry can take two requests.
const RETRY_CAP: Duration = Duration::from_secs(3);
/// The longest mean pause between probes. With jitter, a recovery is still detected within 3 s.
const PROBE_CAP: Duration = Duration::from_millis(1_800);
/// The length from which an outage is no longer a dropped connection or a quick restart.
const BRIEF: Duration = Duration::from_secs(5);

pub(super) struct Pause {
    /// When the outage began.
    since: watch::Sender<Option<Instant>>,
    /// Held by the retry that is next.
    turn: Mutex<()>,
}

impl Pause {
    pub(super) fn new() -> Self {
        Self { since: watch::Sender::new(None), turn: Mutex::new(()) }
    }

    /// Waits until a call that has failed may be repeated. Calls take turns, so their number does not affect the rate.
    pub(super) async fn before_retry(&self) {
        self.during_outage(async {
            let _turn = self.turn.lock().await;
            self.wait(RETRY_CAP).await;
        })
        .await;
    }

    /// Waits until a probe that has failed may be repeated. It does not queue behind retries.
    pub(super) async fn before_probe(&self) {
        self.during_outage(self.wait(PROBE_CAP)).await;
    }

    /// Waits until a recipe may repeat a call. It takes no turn, because its caller may stop polling it.
    pub(super) async fn before_recipe_retry(&self) {
        let is_failing = self.since.borrow().is_some();
        if is_failing {
            self.during_outage(self.wait(RETRY_CAP)).await;
        }
    }

    /// Lets all waiting calls proceed.
    pub(super) fn end(&self) {
        let has_ended = self.since.send_if_modified(|since| since.take().is_some());
        if has_ended {
            tracing::debug!("server recovered; retries no longer pause");
        }
    }

    pub(super) fn is_brief(&self) -> bool {
        self.outage() < BRIEF
    }

    fn outage(&self) -> Duration {
        self.since.borrow().map_or(Duration::ZERO, |since| since.elapsed())
    }

    async fn wait(&self, cap: Duration) {
        let outage = self.outage();
        let delay =
            Backoff { first: mean_pause(outage, cap), cap }.random_delay(1, &RandomSource::System);
        tracing::debug!(?outage, ?delay, "pausing before a retry");
        sleep(delay).await;
    }

    /// Records a failure, and runs `delay` unless the outage ends first.
    async fn during_outage(&self, delay: impl Future<Output = ()>) {
        let mut ends = self.since.subscribe();
        // Receivers are notified only of the end.
        self.since.send_if_modified(|since| {
            since.get_or_insert_with(Instant::now);
            false
        });
        tokio::select! {
            _ = ends.changed() => {}
            () = delay => {}
        }
    }
}

/// Grows in proportion to the outage, from a fiftieth of `cap`.
fn mean_pause(outage: Duration, cap: Duration) -> Duration {
    cap.mul_f64(outage.div_duration_f64(RAMP).clamp(0.02, 1.0))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retries_share_one_growing_pause_until_a_call_recovers() {
        let (pause, retries) = (Pause::new(), Cell::new(0_u32));
        let fail = async |_: u32| {
            for _ in 0..1_000 {
                pause.before_retry().await;
                retries.set(retries.get().saturating_add(1));
            }
        };
        timeout(RAMP, join_all((0..100).map(&fail))).await.ok();
        assert!(retries.replace(0) > 5 && !pause.is_brief());
        timeout(Duration::from_secs(60), join_all((0..100).map(&fail))).await.ok();
        assert!((13..=40).contains(&retries.get()), "{retries:?}");

        timeout(Duration::from_secs(1), pause.before_recipe_retry()).await.unwrap_err();

        let probe = async {
            pause.before_probe().await;
            pause.end();
        };
        let all = async { tokio::join!(join_all((0..100).map(|_| pause.before_retry())), probe) };
        timeout(Duration::from_secs(3), all).await.unwrap();
        assert!(pause.is_brief());
    }
}
