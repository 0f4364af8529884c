//! Acquires a lock. A waiter joins the queue, and reads the lock until it is its turn.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{sync::SemaphorePermit, time::timeout_at};

use super::{
    attempt::{Attempt, Refusal, Request},
    calls::{CALL_TIMEOUT, Class, call_timeout},
    claim::{Phase, Written},
    claims::{ClaimGuard, Release},
    held::HeldLock,
    lease::Lease,
    outage::{Evidence, RetryKind},
    pacing::Pacing,
    retries::Streak,
    session::Session,
    turn::{Observation, Turn},
};
use crate::{
    backend::{
        interface::{Grant, INSPECT_ONLY},
        leased::{health::failed_attempt, timer::LeaseTimer},
        local_queue::Waiter,
        loss::Expiring,
    },
    runtime::due_after,
    types::{AcquireError, Answer, Key, LockParams, NodeFailure, Outcome, OwnerId},
};

impl Session {
    pub(super) async fn acquire(
        self: &Arc<Self>,
        name: &str,
        params: &LockParams,
    ) -> Result<Grant, AcquireError> {
        if self.probe.is_read_only {
            return Err(INSPECT_ONLY.into());
        }
        let (called, mut attempts) = (self.calls.clock.now(), 0_u32);
        match self.wait_for_lease(name, params, &mut attempts).await {
            Ok(lease) => Ok(HeldLock::grant(self, name, lease)),
            Err(mut error) => {
                error.attempt_mut().into_iter().for_each(|failed| failed.attempts = attempts);
                Err(error.waited(self.calls.clock.now().since(called)))
            }
        }
    }

    async fn wait_for_lease(
        &self,
        name: &str,
        params: &LockParams,
        attempts: &mut u32,
    ) -> Result<Lease, AcquireError> {
        let now = || self.calls.clock.now();
        let failed = |outcome: Outcome| failed_attempt(self.calls.report(outcome));
        let (deadline, key) = (now().plus(params.wait), Key::new(name));
        let local_queues = if params.may_queue { &self.local_queues } else { &self.local_tries };
        let waiter = local_queues.enter(&key);
        let _turn = self.local_turn(&waiter, params).await?;
        let _polling = self.polling.token();
        let begin = || {
            let owner = OwnerId::of_bits(self.claims.random.bits());
            self.begin_claim(name, owner, Release { ttl: params.ttl, undo: None })
        };
        let mut claim = begin();
        self.claims.after_releases(&claim.0.key).await;
        let (mut pacing, mut streak) = (Pacing::new(now()), Streak::default());
        // The latest claim that gave way, and its failure.
        let mut given_up: Option<(OwnerId, AcquireError)> = None;
        loop {
            *attempts = attempts.saturating_add(1);
            let (gives_way, left) = (given_up.is_some(), deadline.since(now()));
            let attempt = self.attempt(&claim, params, &pacing, gives_way, left).await;
            let (error, refusal) = match attempt {
                Ok(Attempt::Granted(Written { version: token, sent })) => {
                    self.calls.retries.record(Evidence::Granted);
                    let timer = LeaseTimer::new(self.calls.clock, *params, sent);
                    if !timer.remaining().is_zero() {
                        return Ok(Lease { claim, token, timer });
                    }
                    let (ttl, drift) = (params.ttl, params.drift.over(params.ttl));
                    let (elapsed, attempt) = (now().since(sent), failed(Ok(Answer::Done)));
                    (AcquireError::ValidityUsedUp { ttl, elapsed, drift, attempt }, None)
                }
                Ok(Attempt::Refused(refusal)) if !params.may_queue => {
                    return Err(self.contended(refusal));
                }
                Ok(Attempt::Refused(refusal)) => {
                    // The waiter's own entry is no contention.
                    let own = (given_up.as_ref())
                        .filter(|(owner, _)| refusal.owner.is_none_or(|other| other == *owner));
                    let error = own.map(|(_, error)| error.clone());
                    (error.unwrap_or_else(|| self.contended(refusal)), Some(refusal))
                }
                Err(failure) => (self.calls.unavailable(failure), None),
            };
            if refusal.is_none() {
                claim.0.record_failure();
            }

            let left = deadline.since(now());
            if left.is_zero() || !error.is_retryable() {
                return Err(error);
            }
            if let Some(refusal) = refusal {
                streak = Streak::default();
                pacing.wait(self, name, &claim, refusal, left).await;
                continue;
            }
            // Further rewrites would keep the lock from others without granting it.
            if claim.0.lock().await.is_ok_and(|claim| claim.phase == Phase::Rewriting) {
                given_up = Some((claim.0.owner, error.clone()));
                claim = begin();
            }
            if !self.calls.retries.wait(RetryKind::Attempt, &mut streak, left).await {
                return Err(error);
            }
        }
    }

    async fn local_turn<'a>(
        &self,
        waiter: &'a Waiter<'_>,
        params: &LockParams,
    ) -> Result<Option<SemaphorePermit<'a>>, AcquireError> {
        if params.wait.is_zero() {
            return Ok(None);
        }

        match timeout_at(due_after(params.wait), waiter.turn()).await {
            Ok(turn) => Ok(turn),
            Err(_) if params.may_queue => {
                let not_asked = self.calls.report(Err(NodeFailure::NotAsked));
                Err(AcquireError::Contended(failed_attempt(not_asked)))
            }
            // The earlier calls wait for no holder, so one attempt must find the cause.
            Err(_) => Ok(None),
        }
    }

    async fn attempt(
        &self,
        claim: &ClaimGuard,
        params: &LockParams,
        pacing: &Pacing,
        gives_way: bool,
        left: Duration,
    ) -> Result<Attempt, NodeFailure> {
        self.check_prepared().await?;
        if self.is_backlogged.load(Ordering::Relaxed) {
            return Err(self.calls.congested(CALL_TIMEOUT));
        }
        let (limit, tracked) = (call_timeout(params), Arc::clone(&claim.0));
        let (store, identity) = (self.calls.timed(limit), self.identity.clone());
        let (seen, is_starved) = (pacing.seen(), pacing.is_starved(self.calls.clock.now()));
        let (ttl, waits, was_new_name) =
            (params.ttl, params.may_queue && !left.is_zero(), Arc::clone(&self.was_new_name));
        let scratch_key =
            (self.calls.retries.has_failed_put()).then(|| self.keys.scratch(claim.0.owner.bits()));
        let request = Request {
            store,
            identity,
            ttl,
            waits,
            is_starved,
            gives_way,
            scratch_key,
            seen,
            was_new_name,
        };
        let attempt = async move { request.attempt(&mut *tracked.lock().await?).await };
        self.calls.run(Class::Acquire, left.max(limit), attempt).await
    }

    fn contended(&self, refusal: Refusal) -> AcquireError {
        let turn = Observation::reported(refusal.lock, refusal.turn, self.calls.clock.now());
        let remaining = Some(match turn {
            Turn::Held(left) | Turn::Reserved(left) => left,
            Turn::Ours => Duration::ZERO,
        });
        let taken = self.calls.report(Ok(Answer::Taken { remaining }));
        let error = AcquireError::Contended(failed_attempt(taken));
        if let Turn::Reserved(_) = turn {
            return error.held_because(|| "being handed to an earlier waiter".to_owned());
        }
        error
    }
}
