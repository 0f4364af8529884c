//! Evicts unresponsive connections from the client's pool.
//!
//! When an API server disappears without closing its connections, each retry would take another
//! dead connection from the pool and time out, until the lock expires. kube cannot clear its pool,
//! but a pending request occupies the connection that it took, and cancelling it closes that
//! connection. A slow reply proves nothing, so only a request that was given up starts a drain.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use kube::Client;
use tokio::time::{Instant, sleep_until, timeout};

use crate::once::without_retries;

/// A request that is cancelled after this long may have been on a dead connection.
const STALL: Duration = Duration::from_millis(500);
/// The number of pooled connections that one drain tests.
const CONNECTIONS: usize = 16;
/// Only responses add connections to the pool, so further drains would only burden the server.
const DRAINS_PER_RESPONSE: u8 = 2;
/// The shortest time between two drains.
const INTERVAL: Duration = Duration::from_secs(3);
/// A connection is closed if it does not answer a drain within this time.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// How long requests wait for a drain to take the pooled connections.
const HEAD_START: Duration = Duration::from_millis(50);

#[derive(Clone, Default)]
pub(crate) struct Drain(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    is_due: bool,
    drains_left: u8,
    started: Option<Instant>,
}

/// Makes a drain due if it is dropped before the response.
struct Pending<'a> {
    drain: &'a Drain,
    sent: Instant,
    has_ended: bool,
}

impl Drain {
    /// Awaits a request, which follows a drain if an earlier request has timed out.
    pub(crate) async fn around<T, E>(
        &self,
        client: &Client,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if self.state().start(Instant::now()) {
            let client = without_retries(client);
            tokio::spawn(async move {
                let test = |_| timeout(DEAD_AFTER, client.apiserver_version());
                join_all((0..CONNECTIONS).map(test)).await;
            });
        }
        let resumes = self.state().started.and_then(|started| started.checked_add(HEAD_START));
        if let Some(resumes) = resumes.filter(|resumes| *resumes > Instant::now()) {
            sleep_until(resumes).await;
        }
        let pending = Pending { drain: self, sent: Instant::now(), has_ended: false };
        let response = request.await;
        pending.end();
        response.inspect(|_| self.state().drains_left = DRAINS_PER_RESPONSE)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns whether a drain starts now.
    fn start(&mut self, now: Instant) -> bool {
        let starts = std::mem::take(&mut self.is_due)
            && self.drains_left > 0
            && self.started.is_none_or(|started| now.duration_since(started) >= INTERVAL);
        if starts {
            (self.started, self.drains_left) = (Some(now), self.drains_left.saturating_sub(1));
        }
        starts
    }
}

impl Pending<'_> {
    fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if !self.has_ended && self.sent.elapsed() >= STALL {
            self.drain.state().is_due = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drains_are_spaced_and_stop_while_the_server_is_unresponsive() {
        let mut state = State { drains_left: DRAINS_PER_RESPONSE, ..State::default() };
        let start = Instant::now();
        let starts = [0, 1, 3, 60].map(|second| {
            state.is_due = true;
            state.start(start + Duration::from_secs(second))
        });
        assert_eq!(starts, [true, false, true, false]);
    }
}
