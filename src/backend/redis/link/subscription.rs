//! A connection's subscription to hand-off notifications. Without one, waiters poll.
//!
//! fred expects no reply to `SUBSCRIBE`, so an error reply is delivered to the next command and the
//! connection must be closed. The client therefore checks its ACL permissions first, and never
//! retries on an established connection after a permanent refusal that this check did not predict.
//!
//! The subscription is postponed while the server refuses writes. Redis 8.8 refuses `SUBSCRIBE` when
//! it is out of memory, and every version refuses the accompanying `PING` after a disk error.

use std::{sync::atomic::Ordering, time::Duration};

use super::{commands::Commands, lua::Lua, write_refusal};
use crate::{
    backend::redis::{safety::decode::mismatched_reply, wire::failure::is_transient},
    runtime::{Mutex, MutexGuard},
    types::{Key, NodeFailure},
};

const SUBSCRIBE: &str = "SUBSCRIBE";
/// The entry in the cache of refusals for a server that stopped accepting writes just before `SUBSCRIBE`.
const POSTPONED: &str = "SUBSCRIBE while unwritable";
/// How long that refusal postpones the subscription. The next periodic inspection retries it.
const POSTPONE_FOR: Duration = Duration::from_secs(4);
/// This many consecutive failures count as a refusal: a proxy may close the connection instead of
/// sending an error.
const MAX_FAILURES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Untried,
    /// An ACL permission is missing. Each inspection checks again.
    Denied,
    Active,
    /// The connection uses RESP2, or was opened shortly after `SUBSCRIBE` was refused.
    Unavailable,
}

/// The subscription state of one connection.
#[derive(Debug)]
pub(super) struct Subscription(Mutex<State>);

impl Subscription {
    pub(super) fn new(commands: &Commands) -> Self {
        let is_available = commands.connection.has_pushes() && !commands.forbidden.has(SUBSCRIBE);
        Self(Mutex::new(if is_available { State::Untried } else { State::Unavailable }))
    }

    pub(super) fn is_active(&self) -> bool {
        *self.state() == State::Active
    }

    /// Subscribes to `channel` if that is still necessary and the server permits it.
    pub(super) async fn ensure(
        &self,
        commands: &Commands,
        refuses_writes: bool,
        marker: &Key,
        channel: &str,
    ) -> Result<(), NodeFailure> {
        let state = *self.state();
        // Postpone if the server refuses writes now, or recently refused `SUBSCRIBE` for that reason.
        let is_postponed = refuses_writes || commands.forbidden.has_within(POSTPONED, POSTPONE_FOR);
        if is_postponed || matches!(state, State::Active | State::Unavailable) {
            return Ok(());
        }

        // The script checks the ACL permissions. It ignores `marker`, but `eval` takes a key.
        let reply = match commands.eval(Lua::MaySubscribe.source(), marker, &[channel]).await {
            // The ACL denies access to the `marker` key. The caller checks and reports that separately.
            Err(failure) if failure.is_forbidden_key() => return Ok(()),
            reply => reply?,
        };
        let is_allowed = reply.as_integer().ok_or_else(mismatched_reply)? == 1;
        if !is_allowed {
            // Every inspection checks the permissions again, but only the first denial is logged.
            if state == State::Untried {
                warn_of_polling(
                    channel,
                    "no permission for SUBSCRIBE, PUBLISH, PING or the channel",
                );
                *self.state() = State::Denied;
            }
            return Ok(());
        }

        self.subscribe_or_give_up(commands, channel).await
    }

    /// Subscribes to `channel`, unless that has failed [`MAX_FAILURES`] times in a row.
    async fn subscribe_or_give_up(
        &self,
        commands: &Commands,
        channel: &str,
    ) -> Result<(), NodeFailure> {
        // Count the attempt as failed until it succeeds. A proxy may refuse by closing the
        // connection, which drops this future before it could count the failure.
        let failures = &commands.forbidden.failed_subscriptions;
        if failures.fetch_add(1, Ordering::Relaxed) >= MAX_FAILURES {
            failures.store(0, Ordering::Relaxed);
            // Only this connection gives up. The node's connections share the count, so the reset
            // lets the next one try again.
            warn_of_polling(channel, "SUBSCRIBE failed repeatedly");
            *self.state() = State::Unavailable;
            return Ok(());
        }

        subscribe(commands, channel).await?;
        failures.store(0, Ordering::Relaxed);
        *self.state() = State::Active;
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// Reports every failure as `Disconnected`, because replies may no longer match their requests.
async fn subscribe(commands: &Commands, channel: &str) -> Result<(), NodeFailure> {
    // Both are queued in one poll, so that PING, not a lock operation, receives SUBSCRIBE's error.
    let echo = [channel];
    let (sent, pong) =
        futures::join!(commands.connection.subscribe(channel), commands.send("PING", &echo));
    let failure = match sent.and(pong) {
        Ok(pong) if pong.as_text().as_deref() == Some(channel) => return Ok(()),
        Ok(_) => mismatched_reply(),
        Err(failure) => failure,
    };

    // Record the failure for the next connection.
    if write_refusal::explain(&failure).is_some() {
        commands.forbidden.insert(POSTPONED);
    }
    if let NodeFailure::Rejected { message } = &failure {
        if is_transient(message) {
            commands.forbidden.failed_subscriptions.store(0, Ordering::Relaxed);
        } else if commands.forbidden.insert(SUBSCRIBE) {
            warn_of_polling(channel, message);
        }
    }
    Err(NodeFailure::Disconnected { cause: format!("SUBSCRIBE failed: {failure}") })
}

fn warn_of_polling(channel: &str, error: &str) {
    tracing::warn!(channel, error, "cannot subscribe; waiters will fall back to polling");
}
