//! The client's view of a lease: its validity, renewal time and loss.
//!
//! Invariants:
//!
//! 1. Validity is measured on the client's clock from before the request was sent, so it ends before the server's lease.
//! 2. A lease that has ended is never revived by a late reply.

use std::{fmt::Display, mem, pin::pin, time::Duration};

use tokio::time::timeout;

use crate::{
    backend::{
        loss::{Expiring, LossSignal},
        telemetry::{loss_log::Terms, metrics::Reason},
    },
    runtime::{Clock, Moment, Mutex, MutexGuard},
    types::{LockParams, validity::valid_until},
};

/// How long a renewal may take before the lock is at risk.
const WARN_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct LeaseTimer {
    pub(super) clock: Clock,
    pub(crate) params: LockParams,
    loss: LossSignal,
    state: Mutex<State>,
}

struct State {
    /// When the latest confirmed grant or renewal was sent.
    sent: Moment,
    /// The end of the validity. Reset to the clock's origin when the lease ends.
    until: Moment,
    /// When `max_hold` is reached. `None` until the lock is held.
    hold_limit: Option<Moment>,
}

impl State {
    /// Records a confirmed renewal that was sent at `sent`.
    fn renewed(&mut self, sent: Moment, now: Moment, params: LockParams) {
        self.extended(sent, now, params);
        self.sent = self.sent.max(sent);
    }

    /// Lengthens the validity, unless it has already ended. Does not postpone the next renewal.
    fn extended(&mut self, sent: Moment, now: Moment, params: LockParams) {
        if now < self.until {
            let until = valid_until(sent, params.ttl, params.drift).max(self.until);
            self.until = self.hold_limit.map_or(until, |limit| limit.min(until));
        }
    }
}

impl Expiring for LeaseTimer {
    fn remaining(&self) -> Duration {
        self.state().until.since(self.clock.now())
    }

    fn loss(&self) -> &LossSignal {
        &self.loss
    }
}

impl LeaseTimer {
    /// Starts the validity of a lease whose request was sent at `sent`.
    pub(crate) fn new(clock: Clock, params: LockParams, sent: Moment) -> Self {
        let until = valid_until(sent, params.ttl, params.drift);
        let state = Mutex::new(State { sent, until, hold_limit: None });
        Self { clock, params, loss: LossSignal::default(), state }
    }

    /// When the latest confirmed grant or renewal was sent.
    pub(crate) fn confirmed_at(&self) -> Moment {
        self.state().sent
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Marks the lock as held, which starts `max_hold`.
    pub(crate) fn hold(&self) {
        let now = self.clock.now();
        self.loss.set_terms(Terms::new(&self.params, now));

        let hold_limit = now.plus(self.params.max_hold.unwrap_or(Duration::MAX));
        let mut state = self.state();
        state.until = state.until.min(hold_limit);
        state.hold_limit = Some(hold_limit);
    }

    /// Ends the validity and returns whether any remained. Signals the loss if it had run out.
    pub(crate) fn end(&self) -> bool {
        self.take_validity().is_some()
    }

    /// Like [`end`](Self::end), but returns when the remaining validity would have run out.
    pub(crate) fn take_validity(&self) -> Option<Moment> {
        let until = mem::take(&mut self.state().until);
        let was_valid = self.clock.now() < until;
        let had_ended = until == Moment::default();
        if !was_valid && !had_ended {
            self.loss.notify(Reason::Expired);
        }
        was_valid.then_some(until)
    }

    /// Ends the validity early and signals the loss.
    pub(crate) fn lose(&self, reason: Reason) {
        if self.end() {
            self.loss.notify(reason);
        }
    }

    /// Signals the loss if the validity has run out. Returns whether the lease has ended.
    pub(crate) fn expire(&self) -> bool {
        let has_ended = self.remaining().is_zero();
        if has_ended {
            self.end();
        }
        has_ended
    }

    /// When the next renewal is due, or `None` if the lease is not renewed.
    fn renewal_due(&self) -> Option<Moment> {
        let State { sent, hold_limit, .. } = *self.state();
        let is_held = hold_limit.is_some();
        // The lease of a waiter is renewed even if its lock will not be.
        let every = if is_held { self.params.renew_every } else { self.params.ttl.checked_div(3) };
        Some(sent.plus(every?))
    }

    /// The time since a renewal became due, or `None` if none is due.
    pub(crate) fn overdue(&self) -> Option<Duration> {
        let due = self.renewal_due()?;
        let now = self.clock.now();
        (now >= due).then(|| now.since(due))
    }

    /// The time until a renewal is due.
    pub(super) fn until_due(&self) -> Duration {
        self.renewal_due().unwrap_or(Moment::NEVER).since(self.clock.now())
    }

    /// Applies a renewal, which returns when it was sent, or `None` if the lease is gone.
    /// The lock is at risk while the reply is overdue.
    pub(crate) async fn await_renewal<E: Display>(
        &self,
        request: impl Future<Output = Result<Option<Moment>, E>>,
    ) {
        let remaining = self.remaining();
        let warn_after = remaining.checked_div(2).unwrap_or_default().min(WARN_AFTER);
        let mut request = pin!(request);
        let reply = if let Ok(reply) = timeout(warn_after, &mut request).await {
            reply
        } else {
            self.loss.warn();
            request.await
        };

        match reply {
            Ok(Some(sent)) => {
                self.state().renewed(sent, self.clock.now(), self.params);
                self.loss.renewed();
            }
            Ok(None) => self.lose(Reason::Gone),
            Err(failure) => {
                self.loss.note_failure(&failure);
                self.loss.warn();
            }
        }
    }

    /// Records a confirmed extension by `params.ttl`.
    pub(crate) fn extended(&self, sent: Moment, params: LockParams) {
        self.state().extended(sent, self.clock.now(), params);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Defaults, LockOptions};

    #[test]
    fn renewal_neither_revives_a_lease_nor_exceeds_max_hold() {
        let params = Defaults::default().params(LockOptions::new()).unwrap();
        let second = |seconds: u64| Moment::default().plus(Duration::from_secs(seconds));
        let renewed = |until, hold_limit: Option<u64>, now| {
            let (until, hold_limit) = (second(until), hold_limit.map(second));
            let mut state = State { sent: second(0), until, hold_limit };
            state.renewed(second(8), second(now), params);
            state.until
        };
        assert_eq!(renewed(10, None, 9), valid_until(second(8), params.ttl, params.drift));
        assert_eq!(renewed(10, Some(12), 9), second(12));
        for over in [0, 10] {
            assert_eq!(renewed(over, None, 10), second(over));
        }
    }
}
