//! Helpers for cancelling futures and waiting without blocking the runtime.

use std::{
    future::{poll_fn, ready},
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

use super::timing::poll_interval;

/// Polls `future` at most `polls` times, then drops it. Returns its output if it completed.
///
/// Pass `future.as_mut()` to keep a pinned future alive afterwards.
pub async fn give_up_after<F: Future>(polls: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = polls;
    poll_fn(|cx| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left = left.saturating_sub(1);
        match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// As [`eventually`](super::eventually), for tests on a current-thread runtime.
pub async fn eventually_async(what: &str, limit: Duration, mut cond: impl FnMut() -> bool) {
    eventually_resolves(what, limit, || ready(cond())).await;
}

/// The same, for a condition that is a future.
pub async fn eventually_resolves<F: Future<Output = bool>>(
    what: &str,
    limit: Duration,
    mut cond: impl FnMut() -> F,
) {
    let started = Instant::now();
    loop {
        let began = started.elapsed();
        if cond().await {
            return;
        }
        assert!(began < limit, "timed out after {limit:?} waiting for {what}");

        // A condition that starts a process must leave the CPU to other tests too.
        let cost = started.elapsed().saturating_sub(began).min(Duration::from_millis(25));
        tokio::time::sleep(poll_interval(began).max(cost)).await;
    }
}
