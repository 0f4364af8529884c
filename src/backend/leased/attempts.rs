//! Applies the [throttle](crate::backend::throttle) to the attempts on etcd and PostgreSQL.
//!
//! Stores have none. Their few slots also carry the polls and reads, so a lower limit fails calls
//! after a stall or on a slower disk, which a client cannot tell from the load of other clients.
//!
//! Only replies adapt the window, because each backend has its own backoff for failures. The polls
//! of a waiter are not throttled.

use std::time::Duration;

use crate::{
    backend::throttle::{Cost, Kind, Limits, Share, Throttle},
    runtime::{Environment, due_after},
    types::{Key, LockParams, NodeFailure, options::Precedence},
};

/// A commit can take many times as long as the fastest reply, so a shorter delay shows no overload.
const MIN_DELAY: Duration = Duration::from_millis(400);
/// Twice this is still within the request timeout of 3 s, which costs a connection.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// With fewer initial attempts, a silent server would keep a small burst waiting for two timeouts.
const INITIAL: usize = 32;
/// Allows 512 attempts, which is more than any of these backends runs at once.
const CEILING: usize = 1024;
/// Even a call with a shorter wait may queue for as long as a request may take.
const MIN_WAIT: Duration = Duration::from_secs(3);

pub(crate) struct Attempts(Throttle);

impl Attempts {
    pub(crate) fn start(environment: &Environment) -> Self {
        let limits = Limits {
            initial: INITIAL,
            ceiling: CEILING,
            min_delay: MIN_DELAY,
            max_delay: MAX_DELAY,
        };
        Self(Throttle::start(1, limits, Box::new(|| false), environment))
    }

    /// Ends the throttle's task, and lets all callers proceed to their error.
    pub(crate) fn close(&self) {
        self.0.close();
    }

    /// Waits for the turn of an attempt, whose call has `waited` so far. The result must accompany
    /// its request. It is `None` for `try_acquire`, which never queues here.
    pub(crate) async fn admit(
        &self,
        name: &str,
        params: &LockParams,
        waited: Duration,
    ) -> Result<Option<Share>, NodeFailure> {
        if params.wait.is_zero() && params.precedence != Precedence::Step {
            return Ok(None);
        }

        let end = due_after(params.wait.saturating_sub(waited).max(MIN_WAIT));
        let key = Key::new(name);
        match self.0.admit(Kind::of(params), &key, Cost::attempt(name), waited, end).await {
            Some(slot) => Ok(Some(slot.share(0))),
            None => Err(self.0.refusal()),
        }
    }
}
