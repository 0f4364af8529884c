//! Queues operations until their class has a free slot. [`Shares`] decides how many it has.
//!
//! Renewals start in the order of their deadlines, and other operations in arrival order.

use std::{collections::BTreeMap, time::Duration};

use tokio::sync::oneshot;

use super::shares::{Class, PerClass, Shares};
use crate::{
    backend::store::Profile,
    runtime::{Clock, Moment, Mutex},
};

/// How an operation is ordered among the queued ones of its class.
#[derive(Clone, Copy)]
pub(super) enum Order {
    /// Behind all of them. A caller's extensions therefore cannot starve renewals, or be starved.
    Arrival,
    /// By the expiry of its lock, which is this far away.
    Expiry(Duration),
}

/// A place in the queue of a class. The smallest one starts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    deadline: Option<Moment>,
    arrival: u64,
}

pub(super) struct Slots {
    clock: Clock,
    state: Mutex<State>,
}

struct State {
    shares: Shares,
    running: PerClass<usize>,
    /// An operation that may start receives the number of running operations of its class.
    queues: PerClass<BTreeMap<Position, oneshot::Sender<usize>>>,
    arrivals: u64,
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
            queues: PerClass::default(),
            arrivals: 0,
        };
        Self { clock, state: Mutex::new(state) }
    }

    /// How many slots renewals may currently use in addition to their own.
    pub(super) fn borrowed(&self) -> usize {
        self.state.lock().shares.borrowed()
    }

    /// Records a write that succeeded, and was sent at `sent`.
    pub(super) fn write_succeeded(&self, sent: Moment) {
        let latency = self.clock.now().since(sent);
        let State { shares, running, .. } = &mut *self.state.lock();
        shares.write_succeeded(latency, running);
    }

    /// Waits for a slot. Cancel safe.
    pub(super) async fn take(&self, class: Class, order: Order) -> Slot<'_> {
        let now = self.clock.now();
        let deadline = match order {
            Order::Arrival => None,
            Order::Expiry(remaining) => Some(now.plus(remaining)),
        };
        let (sender, receiver) = oneshot::channel();
        let position = self.state.lock().enqueue(class, deadline, sender);

        let mut slot = Slot { slots: self, class, position, started: now, ahead: 0 };
        // Only dropping `slot` removes the sender without a message.
        slot.ahead = receiver.await.unwrap_or_default();
        slot.started = self.clock.now();
        slot
    }
}

impl State {
    fn enqueue(
        &mut self,
        class: Class,
        deadline: Option<Moment>,
        start: oneshot::Sender<usize>,
    ) -> Position {
        let last = self.queues.of(class).last_key_value();
        let deadline = deadline.or(last.and_then(|(last, _)| last.deadline));
        let position = Position { deadline, arrival: self.arrivals };
        self.arrivals = self.arrivals.wrapping_add(1);
        self.queues.of(class).insert(position, start);
        self.start_queued();
        position
    }

    fn start_queued(&mut self) {
        for class in Class::BY_PRIORITY {
            let has_queued_renewals = !self.queues.of(Class::Renewal).is_empty();
            while self.shares.admits(class, &self.running, has_queued_renewals) {
                let Some((_, start)) = self.queues.of(class).pop_first() else { break };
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
        let mut state = self.slots.state.lock();
        let was_queued = state.queues.of(self.class).remove(&self.position).is_some();
        if !was_queued {
            let running = state.running.of(self.class);
            *running = running.saturating_sub(1);
        }
        state.start_queued();
    }
}
