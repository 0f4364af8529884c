//! Confirms that a refusal came from another owner, before a caller skips its work.
//!
//! The backend retries outages. A refusal can have two other causes: the client's own failed attempt
//! holds the lock until its release arrives, or several callers have split the votes of Redis nodes.
//! The client's own load must not be mistaken for such callers.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Locker;
use crate::{
    backend::interface::Lease,
    client::guard::Guard,
    runtime::{Backoff, Moment},
    types::{
        AcquireError, Answer, Holder, LockParams, NodeFailure, NodeOutcome, OptionsError, OwnerId,
        RawKeyError, explanation::Cause,
    },
};

/// The number of retries for a lock that is contended but has no visible holder.
pub(in crate::client) const TIE_BREAKS: u32 = 3;
/// The backoff while an own attempt holds the lock.
const RECHECK: Backoff = Backoff { first: Duration::from_millis(50), cap: Duration::from_secs(2) };
/// The most characters of a holder's identity that an error shows.
const MAX_IDENTITY: usize = 128;
/// A holder may be stuck if it is older than this, and than `STUCK_WAITS` wait timeouts.
const MIN_STUCK_AGE: Duration = Duration::from_mins(1);
const STUCK_WAITS: u32 = 4;
const OWN_ATTEMPT: &str =
    "an earlier attempt of this client may still hold the lock, because a request failed";

/// The result of an acquisition that does not wait for a holder.
pub(in crate::client) enum Tried<G> {
    Acquired(G),
    /// Contains the holder, if it has been read.
    Held(Option<Holder>),
    /// Other callers compete for the lock, but none is known to hold it.
    Tied,
}

/// What a read of the holder shows after a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blocker {
    OtherOwner,
    OwnAttempt,
    /// Other owners have some of the votes.
    Rivals,
    /// The lock is free by now, or the read has failed.
    Unknown,
}

/// Every backend stores the owner ID as part of a longer text.
fn is_own(stored: &str, own: &[OwnerId]) -> bool {
    own.iter().any(|owner| stored.contains(owner.text().as_str()))
}

/// Describes the holder for an error, if it has an identity. Other programs can store any text as that.
pub(in crate::client) fn describe(holder: &Holder) -> Option<String> {
    if holder.is_detached() {
        return Some("detached, and held until its ticket is resumed or expires".to_owned());
    }
    if holder.is_reader() && holder.is_revoked() {
        return Some("held by readers, including a revoked one".to_owned());
    }
    let identity: String = holder.identity().chars().take(MAX_IDENTITY).collect();
    if identity.is_empty() {
        return None;
    }
    let identity = identity.escape_debug();
    let readers = if holder.is_reader() { "readers, including " } else { "" };
    Some(match holder.requested_ago() {
        Some(age) => format!("held by {readers}{identity} (requested {} ago)", rounded(age)),
        None => format!("held by {readers}{identity}"),
    })
}

/// Describes a holder of this client for an error.
pub(super) fn describe_own(lease: &dyn Lease) -> &'static str {
    if lease.is_reader() {
        "held by readers, including this client, in this task or another"
    } else {
        "held by this client, in this task or another"
    }
}

/// Adds why a reader cannot join the readers that `held_by` describes.
fn with_reason(held_by: String, are_readers: bool, params: &LockParams) -> String {
    if are_readers && params.is_reader {
        return format!("{held_by}, and a writer is waiting or no further reader fits");
    }
    held_by
}

fn rounded(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

/// Replaces the advice to wait longer if the holder's `age` far exceeds the caller's `wait`.
fn advise_by_age(mut refusal: AcquireError, age: Duration, wait: Duration) -> AcquireError {
    let may_be_stuck = age >= wait.saturating_mul(STUCK_WAITS).max(MIN_STUCK_AGE);
    if let Some(attempt) = refusal.attempt_mut().filter(|_| may_be_stuck) {
        attempt.nodes.explanation.cause = Cause::StuckHolder;
    }
    refusal
}

impl Locker {
    /// Names the caller's request in the error of an acquisition of `lock`.
    pub(in crate::client) fn explain(&self, mut error: AcquireError, lock: &str) -> AcquireError {
        let (action, requested) = self.context.describe("acquire", lock);
        if let AcquireError::Options(OptionsError::RawKey(
            RawKeyError::Reserved { name } | RawKeyError::OtherSlot { name, .. },
        )) = &mut error
        {
            requested.clone_into(name);
        }
        self.failed_to(&action, requested, error)
    }

    /// Acquires the lock unless another caller has it, and retries an outage until `deadline`.
    ///
    /// Returns `Held` if another caller holds the lock, and `Tied` if other callers have some of the
    /// votes but none is known to hold it.
    pub(in crate::client) async fn acquire_unless_held<G: Guard>(
        &self,
        name: &str,
        deadline: Moment,
    ) -> Result<Tried<G>, AcquireError> {
        let called = self.clock.now();
        // Without queueing, a held lock is refused at once, and `params.wait` only applies to outages.
        let mut params = LockParams { may_queue: false, ..self.default_params()? };
        let mut refusals = 0_u32;
        loop {
            params.wait = deadline.since(self.clock.now());
            let refusal = match self.acquire_with_params(name, &params).await {
                Ok(guard) => return Ok(Tried::Acquired(guard)),
                Err(error) if error.is_contended() => error,
                Err(error) => {
                    let error = error.waited(self.clock.now().since(called));
                    if deadline <= called {
                        return Err(error);
                    }
                    self.backend_for(name).outage_log().gave_up(&error);
                    return Err(error.timed_out());
                }
            };

            // `abandoned` has the owner IDs of this client's failed attempts, which may still hold the
            // lock. Without such attempts or split votes, a refusal proves another holder.
            let abandoned = self.backend.abandoned_owners(name);
            let shows_holder = refusal.nodes().is_some_and(|nodes| nodes.explanation.shows_holder);
            if abandoned.is_empty() && (shows_holder || !self.backend.can_split_votes()) {
                return Ok(Tried::Held(None));
            }

            // The refusal is ambiguous, so read the lock. Retry if it shows no other caller.
            let read = self.backend.holder(name).await;
            let blocker = match &read {
                // An overloaded node may have completed a majority. Any other refusal shows another owner's
                // key, even if the read fails, as it does beside a holder whose majority has a failed node.
                Ok(None) | Err(_) if refusal.is_overloaded() => Blocker::Unknown,
                Ok(holder) => self.blocker(name, holder.as_ref(), &abandoned).await,
                Err(_) => self.blocker(name, None, &abandoned).await,
            };
            match blocker {
                Blocker::OtherOwner => return Ok(Tried::Held(read.ok().flatten())),
                Blocker::Rivals => return Ok(Tried::Tied),
                Blocker::Unknown | Blocker::OwnAttempt => {}
            }

            let left = deadline.since(self.clock.now());
            if left.is_zero() {
                // No other holder was confirmed, so report an outage instead of contention.
                let error = match (read, refusal) {
                    (_, refusal) if !abandoned.is_empty() => as_outage(refusal),
                    (Err(error), _) => self.explain(error, name),
                    (Ok(_), AcquireError::Contended(attempt)) => AcquireError::NoQuorum(attempt),
                    (Ok(_), refusal) => refusal,
                };
                return Err(error.waited(self.clock.now().since(called)));
            }
            tracing::debug!(lock = name, ?blocker, "no other holder confirmed; retrying");
            refusals = refusals.saturating_add(1);
            let pause = sleep(RECHECK.random_delay(refusals, &self.random).min(left));
            self.background.until_closing(pause).await;
        }
    }

    /// Names the holder in the error of a waiter that has timed out. Corrects the error if that is
    /// the client's own failed attempt.
    pub(in crate::client) async fn explain_timeout(
        &self,
        name: &str,
        refusal: AcquireError,
        params: &LockParams,
    ) -> AcquireError {
        if let Some(lease) = self.context.held.get(name) {
            let age = self.clock.now().since(lease.loss().granted_at());
            let held_by = format!("{} (acquired {} ago)", describe_own(&*lease), rounded(age));
            let cause = || with_reason(held_by, lease.is_reader(), params);
            return advise_by_age(refusal, age, params.wait).held_because(cause);
        }

        let own = self.backend.abandoned_owners(name);
        // Any number of calls can time out in the client's own queue, and their reads would crowd
        // out other locks.
        let has_sent_request = refusal.attempt().is_some_and(|attempt| attempt.attempts > 0);
        if own.is_empty() && !has_sent_request {
            return refusal;
        }

        let holder = if own.is_empty() {
            // The name is only a detail, so a slow server must not delay the error for long.
            let read = timeout(params.node_timeout, self.backend.holder(name)).await;
            read.ok().and_then(Result::ok).flatten()
        } else {
            let holder = self.backend.holder(name).await.ok().flatten();
            if self.blocker(name, holder.as_ref(), &own).await == Blocker::OwnAttempt {
                return as_outage(refusal);
            }
            holder
        };

        let Some(holder) = holder else { return refusal };
        let refusal =
            advise_by_age(refusal, holder.requested_ago().unwrap_or_default(), params.wait);
        match describe(&holder) {
            Some(held_by) => {
                refusal.held_because(|| with_reason(held_by, holder.is_reader(), params))
            }
            None => refusal,
        }
    }

    /// `holder` is `None` if the lock has none, or if the read has failed. `own` lists the client's
    /// abandoned attempts.
    async fn blocker(&self, name: &str, holder: Option<&Holder>, own: &[OwnerId]) -> Blocker {
        if let Some(holder) = holder {
            // Another task's attempt may have failed at first, and then succeeded with the same owner ID.
            let is_abandoned = is_own(&holder.owner, own) && !self.context.held.contains(name);
            return if is_abandoned { Blocker::OwnAttempt } else { Blocker::OtherOwner };
        }
        if own.is_empty() {
            return Blocker::Rivals;
        }

        let owners = self.backend.stored_owners(name).await;
        if owners.is_empty() {
            Blocker::Unknown
        } else if owners.iter().any(|owner| is_own(owner, own)) {
            Blocker::OwnAttempt
        } else {
            Blocker::Rivals
        }
    }
}

/// Turns a refusal that the client's own attempt may have caused into `NoQuorum`.
fn as_outage(refusal: AcquireError) -> AcquireError {
    let AcquireError::Contended(mut attempt) = refusal else { return refusal };
    for node in &mut attempt.nodes.reports {
        if matches!(node.outcome, NodeOutcome::Answered(Answer::Taken { .. })) {
            let cause = OWN_ATTEMPT.to_owned();
            node.outcome = NodeOutcome::Failed(NodeFailure::Unreachable { cause });
        }
    }
    AcquireError::NoQuorum(attempt)
}
