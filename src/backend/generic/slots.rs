//! Queues operations until their class has a free slot.
//!
//! [`Shares`] decides how many slots it has, and its [`Backlog`] decides the order.

use std::time::Duration;

use tokio::sync::oneshot;

use super::{
    backlog::{Backlog, Order, Position},
    shares::{Class, PerClass, Shares},
};
use crate::{
    backend::store::Profile,
    runtime::{Clock, Moment, Mutex},
};

pub(super) struct Slots {
    clock: Clock,
    state: Mutex<State>,
}

struct State {
    shares: Shares,
    running: PerClass<usize>,
    last_write: Moment,
    /// An operation that may start receives the number of running operations of its class.
    queues: PerClass<Backlog<oneshot::Sender<usize>>>,
}

/// An operation's place in its queue, and then its slot. Dropping it frees either.
pub(super) struct Slot<'a> {
    slots: &'a Slots,
    class: Class,
    position: Position,
    started: Moment,
    /// How many operations of the class were running at the start.
    ahead: usize,
}

impl Slots {
    pub(super) fn new(clock: Clock, profile: &Profile) -> Self {
        let state = State {
            shares: Shares::new(profile),
            running: PerClass::default(),
            last_write: Moment::ORIGIN,
            queues: PerClass::default(),
        };
        Self { clock, state: Mutex::new(state) }
    }

    /// How many slots renewals may currently use in addition to their own.
    pub(super) fn borrowed(&self) -> usize {
        self.state.lock().shares.borrowed()
    }

    /// Records a write that succeeded, and was sent at `sent`.
    pub(super) fn write_succeeded(&self, sent: Moment) {
        let now = self.clock.now();
        let State { shares, running, last_write, .. } = &mut *self.state.lock();
        shares.write_succeeded(now.since(sent), running);
        *last_write = now;
    }

    /// When the latest write succeeded.
    pub(super) fn last_write(&self) -> Moment {
        self.state.lock().last_write
    }

    /// Records that a caller was cancelled after it had `waited` for a slot.
    pub(super) fn cancelled(&self, class: Class, waited: Duration) {
        let now = self.clock.now();
        self.state.lock().queues.of(class).cancelled(waited, now);
    }

    /// Waits for a slot. Cancel safe.
    pub(super) async fn take(&self, class: Class, order: Order) -> Slot<'_> {
        let now = self.clock.now();
        let (sender, receiver) = oneshot::channel();
        let position = {
            let mut state = self.state.lock();
            let position = state.queues.of(class).push(order, sender, now);
            state.start_queued(now);
            position
        };

        let mut slot = Slot { slots: self, class, position, started: now, ahead: 0 };
        // Only dropping `slot` removes the sender without a message.
        slot.ahead = receiver.await.unwrap_or_default();
        slot.started = self.clock.now();
        slot
    }
}

impl State {
    fn start_queued(&mut self, now: Moment) {
        for class in Class::BY_PRIORITY {
            let has_queued_renewals = !self.queues.of(Class::Renewal).is_empty();
            while self.shares.admits(class, &self.running, has_queued_renewals) {
                let Some(start) = self.queues.of(class).pop(now) else { break };
                let running = self.running.of(class);
                // If the operation has just been cancelled, its `Slot` frees the slot again.
                start.send(*running).ok();
                *running = running.saturating_add(1);
            }
        }
    }
}

impl Slot<'_> {
    /// Frees the slot. The outcome of a renewal decides how many slots later ones may borrow.
    pub(super) fn finish(self, has_succeeded: bool) {
        if self.class != Class::Renewal {
            return;
        }

        let latency = self.slots.clock.now().since(self.started);
        let mut state = self.slots.state.lock();
        if has_succeeded {
            state.shares.renewal_succeeded(self.ahead, latency);
        } else {
            state.shares.stop_borrowing();
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let now = self.slots.clock.now();
        let mut state = self.slots.state.lock();
        let was_queued = state.queues.of(self.class).remove(self.position).is_some();
        if !was_queued {
            let running = state.running.of(self.class);
            *running = running.saturating_sub(1);
        }
        state.start_queued(now);
    }
}
