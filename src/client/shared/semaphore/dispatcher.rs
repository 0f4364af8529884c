//! The task that finds slots for all of a client's callers on one semaphore.
//!
//! It [searches](super::search) for free slots. If there are none, it refuses the callers that do not
//! wait, queues for held slots on behalf of the others, and repeats the search with a backoff.
//! It runs on the client's runtime, so a caller that is not being polled cannot stall the others.
//!
//! Invariants:
//!
//! 1. Each permit is a separate acquisition. Passing a slot on locally would starve other clients.
//! 2. All requests are cancelled when the last caller leaves.
//! 3. A burst of callers does not become a burst of requests.
//! 4. A caller is refused only by a search that began after its call.
//!
//! A search takes one read per node for every 64 permits, and is repeated at least once a second.
//! The client queues for two permits per waiter, and for more every 200 ms.

use std::{collections::VecDeque, time::Duration};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until},
};

use super::search::{Next, Search};
use crate::{
    backend::interface::{Grant, Occupancy},
    client::{
        locker::Locker,
        slots::{Slots, queue::Demand},
    },
    runtime::due_after,
    types::AcquireError,
};

/// The bounds on the attempts in flight. Each success allows one more.
const MIN_ATTEMPTS: usize = 8;
const MAX_ATTEMPTS: usize = 64;
/// The bounds of the pause after a search that found nothing.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_millis(800);
/// A new caller shortens the pause to this, because its task may just have released a slot.
const PAUSE_AFTER_ARRIVAL: Duration = Duration::from_millis(2);
const REQUESTS_PER_WAITER: usize = 2;
/// The window widens after this long without a grant.
const WIDEN_AFTER: Duration = Duration::from_millis(200);
/// The bounds on the number of requests that are added at a time.
const MIN_STEP: usize = 2;
const MAX_STEP: usize = 32;

/// Decides how many slots to queue for. Without grants, it eventually covers every slot.
struct Window {
    slots: usize,
    step: usize,
    /// The number of requests allowed in addition to `REQUESTS_PER_WAITER` for each waiter.
    spare: usize,
    widen_at: Instant,
    /// The number of requests that may be added before the next grant or widening.
    allowance: usize,
}

impl Window {
    fn new(slots: usize) -> Self {
        let widen_at = due_after(WIDEN_AFTER);
        Self { slots, step: MIN_STEP, spare: 0, widen_at, allowance: MIN_STEP }
    }

    fn add(&mut self, waiters: usize, pending: usize) -> usize {
        let wanted = waiters.saturating_mul(REQUESTS_PER_WAITER).saturating_add(self.spare);
        let added = wanted.min(self.slots).saturating_sub(pending).min(self.allowance);
        self.allowance = self.allowance.saturating_sub(added);
        added
    }

    fn widen(&mut self) {
        self.step = self.step.saturating_mul(2).min(MAX_STEP);
        self.spare = self.spare.saturating_add(self.step).min(self.slots);
        (self.allowance, self.widen_at) = (self.step, due_after(WIDEN_AFTER));
    }

    fn granted(&mut self) {
        *self = Self { spare: self.spare.saturating_sub(1), ..Self::new(self.slots) };
    }
}

enum Event {
    Tried(usize, Result<Grant, AcquireError>),
    Read(Result<Vec<Occupancy>, AcquireError>),
    Dequeued(usize, Result<Grant, AcquireError>),
}

pub(super) struct Dispatcher {
    locker: Locker,
    slots: Slots,
    has_queue: bool,
}

impl Dispatcher {
    pub(super) fn new(locker: Locker, slots: Slots) -> Self {
        Self { locker, slots, has_queue: true }
    }

    pub(super) async fn run(mut self) {
        let turns = Semaphore::new(0);
        let serve = State::new(&self.locker, &self.slots, &turns).serve();
        self.has_queue = self.locker.background.until_closing(serve).await.is_none();
    }
}

impl Drop for Dispatcher {
    fn drop(&mut self) {
        if self.has_queue {
            self.locker.semaphores.remove(&self.slots);
        }
    }
}

struct State<'a> {
    locker: &'a Locker,
    slots: &'a Slots,
    requests: FuturesUnordered<BoxFuture<'a, Event>>,
    search: Option<Search>,
    /// The number of the search's requests in flight.
    searching: usize,
    max_attempts: usize,
    /// The slots for the first search, which starts without a read.
    guesses: Vec<usize>,
    /// The latest contention that ended a search.
    refusal: Option<AcquireError>,
    pause: Duration,
    search_at: Instant,
    /// Whether the next search repeats a failed call, and so also waits for the backend's pause.
    is_retry: bool,
    /// Exists once a search has failed.
    window: Option<Window>,
    /// The slots that the client is not queued for.
    idle: VecDeque<usize>,
    /// Limits the hand-offs that are being extended to one per caller, because a pause at that
    /// moment blocks their slots for the full TTL.
    turns: &'a Semaphore,
    /// The number of turns that are available or in use.
    issued: usize,
}

impl<'a> State<'a> {
    fn new(locker: &'a Locker, slots: &'a Slots, turns: &'a Semaphore) -> Self {
        let order = slots.shuffled(locker.random.bits());
        let (mut guesses, held) = (order.clone(), locker.semaphores.last_held(slots));
        guesses.sort_by_key(|slot| !held.contains(slot));
        Self {
            locker,
            slots,
            requests: FuturesUnordered::new(),
            search: None,
            searching: 0,
            max_attempts: MIN_ATTEMPTS,
            guesses,
            refusal: None,
            pause: MIN_PAUSE,
            search_at: Instant::now(),
            is_retry: false,
            window: None,
            idle: order.into(),
            turns,
            issued: 0,
        }
    }

    /// Returns after removing the empty queue.
    async fn serve(mut self) {
        while let Some(demand) = self.locker.semaphores.demand_or_remove(self.slots) {
            if self.search(&demand) {
                continue;
            }
            self.queue(demand.waiting);
            self.issue_turns(demand.callers);
            let widen_at = self.window.as_ref().map(|window| window.widen_at);
            let (search_at, is_retry, locker) = (self.search_at, self.is_retry, self.locker);
            let search_due = async move {
                sleep_until(search_at).await;
                if is_retry {
                    locker.backend.before_retry().await;
                }
            };
            tokio::select! {
                biased;
                Some(event) = self.requests.next() => self.handle(event),
                () = demand.changed.notified() => {}
                () = search_due, if self.search.is_none() => self.is_retry = false,
                () = sleep_until(widen_at.unwrap_or(self.search_at)), if widen_at.is_some() => {
                    self.window.iter_mut().for_each(Window::widen);
                }
            }
        }
    }

    /// Sends the search's next requests. Returns whether it has failed instead.
    fn search(&mut self, demand: &Demand) -> bool {
        let Self { locker, slots, .. } = *self;
        if demand.has_newcomers {
            self.search_at = self.search_at.min(due_after(PAUSE_AFTER_ARRIVAL));
            self.is_retry = false;
        }
        let is_due =
            demand.callers > demand.waiting || (!self.is_retry && Instant::now() >= self.search_at);
        if self.search.is_none() && is_due {
            self.search = Some(Search::new(demand.position, std::mem::take(&mut self.guesses)));
        }
        let limit = demand.callers.min(locker.backend.max_fan_out()).min(self.max_attempts);
        while self.searching < limit {
            let Some(slot) = self.search.as_mut().and_then(Search::candidate) else { break };
            if locker.context.held.contains(&slots.lock_name(slot)) {
                self.search.iter_mut().for_each(|search| search.skip(slot));
            } else {
                self.try_slot(slot);
            }
        }
        let Some(search) = self.search.as_ref().filter(|_| self.searching == 0) else {
            return false;
        };
        match search.next(self.refusal.as_ref()) {
            Next::Read => {
                self.searching = 1;
                self.requests.push(slots.read(&*locker.backend).map(Event::Read).boxed());
            }
            Next::TryAny => self.try_slot(1),
            Next::Fail(error) => {
                locker.semaphores.refuse(slots, search.position, &error);
                self.is_retry = !error.is_contended();
                self.refusal = Some(error).filter(AcquireError::is_contended);
                (self.search, self.search_at) = (None, due_after(self.pause));
                self.pause = self.pause.saturating_mul(2).min(MAX_PAUSE);
                self.window.get_or_insert_with(|| Window::new(slots.all().count()));
                return true;
            }
        }
        false
    }

    fn try_slot(&mut self, slot: usize) {
        self.searching = self.searching.saturating_add(1);
        let attempt = self.slots.acquire(&*self.locker.backend, slot, Duration::ZERO);
        self.requests.push(attempt.map(move |result| Event::Tried(slot, result)).boxed());
    }

    fn issue_turns(&mut self, callers: usize) {
        self.turns.add_permits(callers.saturating_sub(self.issued));
        let withdrawn = self.turns.forget_permits(self.issued.saturating_sub(callers));
        self.issued = self.issued.max(callers).saturating_sub(withdrawn);
    }

    fn queue(&mut self, waiters: usize) {
        let Some(window) = self.window.as_mut().filter(|_| waiters > 0) else { return };
        let queued = window.slots.saturating_sub(self.idle.len());
        for slot in self.idle.drain(..window.add(waiters, queued)) {
            let request = self.slots.wait_for(&*self.locker.backend, slot, self.turns);
            self.requests.push(request.map(move |result| Event::Dequeued(slot, result)).boxed());
        }
    }

    fn handle(&mut self, event: Event) {
        let (slots, queues) = (self.slots, &self.locker.semaphores);
        if !matches!(event, Event::Dequeued(..)) {
            self.searching = self.searching.saturating_sub(1);
        }
        match (event, &mut self.search) {
            (Event::Dequeued(slot, result), _) => {
                self.idle.push_back(slot);
                self.issued = self.issued.saturating_sub(1);
                self.window.iter_mut().for_each(Window::granted);
                queues.deliver(slots, result);
            }
            (Event::Tried(_, Ok(grant)), _) => {
                self.pause = MIN_PAUSE;
                self.max_attempts = self.max_attempts.saturating_add(1).min(MAX_ATTEMPTS);
                queues.deliver(slots, Ok(grant));
            }
            (Event::Tried(slot, Err(error)), Some(search)) => search.refused(slot, error),
            (Event::Read(Err(error)), Some(search)) => search.failed(error),
            (Event::Read(Ok(occupancy)), Some(search)) => {
                let of = |slot: &usize| occupancy.get(slot.saturating_sub(1)).copied();
                let (held, mut others): (Vec<_>, Vec<_>) = slots
                    .shuffled(self.locker.random.bits())
                    .into_iter()
                    .partition(|slot| of(slot) == Some(Occupancy::Held));
                others.sort_by_key(|slot| of(slot) == Some(Occupancy::Free));
                search.read(others);
                queues.set_last_held(slots, held);
            }
            (Event::Tried(..) | Event::Read(_), None) => {}
        }
    }
}
