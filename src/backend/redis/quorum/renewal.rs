//! The watchdog: one task per `Locker` or shard that renews its locks and signals their loss.
//!
//! The task follows a schedule ordered by due time. Locks that are due at about the same time are
//! renewed in batches. A *round* is one renewal of one lease on all nodes. The task reports its load
//! to [`Headroom`], which delays new locks while renewals use most of their capacity.
//!
//! If a voting node lacks a key, the client restores it and counts that node from the next renewal
//! on. Once all nodes vote and the keys of dead clients have expired, every node therefore has the
//! key within three renewal intervals.
//!
//! If too few nodes reply within the node timeout, the lock is at risk, and the client retries
//! after a quarter of the remaining validity. Earlier requests stay open until validity ends, and
//! each reply is dated from its own request.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use foldhash::{HashMap, HashSet};
use tokio::{sync::Notify, time::sleep};

use super::{
    lease::{Lease, SharedLease},
    ownership,
};
use crate::{
    backend::{
        heartbeat::Heartbeat,
        limits::headroom::{Demand, Headroom},
        loss::expire_without_runtime,
        redis::{
            admission::shared_layout::SharedLayout,
            driver::{Delivery, Inbox, ReplyTo},
            safety::{
                Reply,
                tally::{Ownership, Tally},
            },
        },
    },
    runtime::{Clock, Moment, Mutex, MutexGuard, clock::POLL_INTERVAL},
    types::{Answer, NodeOutcome},
};

/// The held locks, ordered by due time.
#[derive(Debug, Default)]
struct Schedule {
    due: BTreeMap<(Moment, u64), SharedLease>,
    /// Counts the leases in `due`.
    demand: Demand,
    /// When the task will next wake without a notification.
    next_poll: Option<Moment>,
    /// Whether the watchdog has shut down.
    closed: bool,
}

#[derive(Debug)]
struct Shared {
    clock: Clock,
    schedule: Mutex<Schedule>,
    headroom: Arc<Headroom>,
    wake: Notify,
    /// Held while due leases are out of the schedule, so that `close` cannot miss them.
    polling: Mutex<()>,
    last_id: AtomicU64,
}

/// A handle to the watchdog task. Dropping it stops the task.
#[derive(Debug)]
pub(crate) struct Watchdog(Arc<Shared>);

/// A lease that is registered with the watchdog.
#[derive(Debug)]
pub(crate) struct Watched {
    watchdog: Arc<Watchdog>,
    lease: SharedLease,
    id: u64,
}

impl Watchdog {
    /// Returns the handle, and the task for the caller to spawn.
    ///
    /// At most `max_count` renewals are undecided at a time, excluding those that have timed out.
    pub(crate) fn new(
        clock: Clock,
        max_count: usize,
        heartbeat: Arc<Heartbeat>,
        layout: Arc<SharedLayout>,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static) {
        let shared = Arc::new(Shared {
            clock,
            schedule: Mutex::new(Schedule::default()),
            headroom: Arc::new(Headroom::new(clock, max_count).with_heartbeat(heartbeat)),
            wake: Notify::new(),
            polling: Mutex::new(()),
            last_id: AtomicU64::new(0),
        });
        let task = Task {
            shared: Arc::clone(&shared),
            layout,
            inbox: Arc::default(),
            max_count,
            waiting: BTreeMap::new(),
            rounds: HashMap::default(),
            renewing: HashSet::default(),
            timeouts: BTreeSet::new(),
            last_round: NO_ROUND,
            last_seen_id: 0,
        };
        (Arc::new(Self(shared)), task.run())
    }

    pub(crate) fn headroom(&self) -> Arc<Headroom> {
        Arc::clone(&self.0.headroom)
    }

    /// Registers a lease for renewal and expiry.
    pub(crate) fn watch(self: &Arc<Self>, lease: Lease) -> Watched {
        let id = self.0.last_id.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        let watched = Watched { watchdog: Arc::clone(self), lease: Arc::new(lease), id };
        self.0.put(id, &watched.lease);
        watched
    }

    /// Stops the task. All held locks are marked as lost before this returns.
    pub(crate) fn close(&self) {
        let polling = self.0.polling.lock();
        let held = {
            let mut schedule = self.0.schedule();
            schedule.closed = true;
            mem::take(&mut schedule.due)
        };
        drop(polling);
        for lease in held.into_values() {
            lease.abandon();
        }
        self.0.wake.notify_one();
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.close();
    }
}

impl Watched {
    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Updates the schedule after the lease's validity has changed.
    pub(crate) fn reschedule(&self) {
        self.watchdog.0.put(self.id, &self.lease);
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.lease.release_in_background();
        self.watchdog.0.schedule().discard(self.id, &self.lease);
    }
}

impl Shared {
    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    /// Schedules a lease at its next due time.
    fn put(&self, id: u64, lease: &SharedLease) {
        self.put_at(id, lease, Lease::due);
    }

    /// Schedules a lease at the time that `due` returns, or unschedules it on `None`.
    fn put_at(&self, id: u64, lease: &SharedLease, due: impl FnOnce(&Lease) -> Option<Moment>) {
        let mut schedule = self.schedule();
        schedule.discard(id, lease);
        if schedule.closed {
            drop(schedule);
            lease.abandon();
            return;
        }

        // Evaluate under the schedule's mutex, so that a concurrent release finds and removes the
        // entry.
        let Some(due) = due(lease) else { return };
        schedule.due.insert((due, id), Arc::clone(lease));
        schedule.demand.add(&lease.params);
        lease.set_scheduled(Some(due));

        if schedule.next_poll.is_none_or(|next_poll| due < next_poll) {
            schedule.next_poll = Some(due);
            self.wake.notify_one();
        }
    }
}

impl Schedule {
    /// Removes the earliest lease if it is due.
    fn take_due(&mut self, now: Moment) -> Option<(u64, SharedLease)> {
        let earliest = self.due.first_entry()?;
        let (due, id) = *earliest.key();
        if due > now {
            return None;
        }

        let lease = earliest.remove();
        self.demand.remove(&lease.params);
        lease.set_scheduled(None);
        Some((id, lease))
    }

    fn discard(&mut self, id: u64, lease: &Lease) {
        if let Some(due) = lease.set_scheduled(None) {
            self.due.remove(&(due, id));
            self.demand.remove(&lease.params);
        }
    }
}

/// One renewal on all nodes.
struct Renewal {
    lease: SharedLease,
    id: u64,
    started: Moment,
    outcomes: Vec<NodeOutcome>,
    /// Nodes that lack the key. They are repaired unless the lock is lost.
    missing: Vec<usize>,
    /// Nodes that were awaiting admission when they replied. They may vote again before the round
    /// is decided.
    rejoining: Vec<usize>,
    judged: bool,
}

impl Renewal {
    fn new(lease: SharedLease, id: u64, started: Moment) -> Self {
        let outcomes = vec![NodeOutcome::Pending; lease.nodes()];
        Self {
            lease,
            id,
            started,
            outcomes,
            missing: Vec::new(),
            rejoining: Vec::new(),
            judged: false,
        }
    }

    /// Records one node's reply, here and in the lease.
    fn record_reply(&mut self, reply: &Reply) {
        let index = reply.node();
        let outcome = self.lease.renewal_answered(reply);
        if outcome == NodeOutcome::Answered(Answer::Missing) {
            self.missing.push(index);
        }
        if !outcome.is_done() && self.lease.is_rejoining(index) {
            self.rejoining.push(index);
        }
        if let Some(slot) = self.outcomes.get_mut(index) {
            *slot = outcome;
        }
    }

    /// Returns the verdict once, as soon as the replies decide the round.
    fn take_verdict(&mut self) -> Option<Ownership> {
        if self.judged {
            return None;
        }
        let verdict =
            ownership::after_renewal(&self.outcomes, |node| self.rejoining.contains(&node));
        self.judged = verdict.is_some();
        verdict
    }

    fn log_overdue_nodes(&self) {
        for (index, outcome) in self.outcomes.iter().enumerate() {
            if *outcome == NodeOutcome::Pending {
                tracing::debug!(
                    lock = self.lease.key().as_str(),
                    node = %self.lease.quorum().node_name(index),
                    "no reply to a renewal within the node timeout"
                );
            }
        }
    }

    /// Restores the key on the nodes that reported it missing.
    fn repair(&mut self, inbox: &Arc<Inbox>) {
        for index in mem::take(&mut self.missing) {
            self.lease.repair(ReplyTo::new(inbox, NO_ROUND, index));
        }
    }

    fn timeout(&self) -> Moment {
        self.started.plus(self.lease.params.node_timeout)
    }
}

struct Task {
    shared: Arc<Shared>,
    layout: Arc<SharedLayout>,
    inbox: Arc<Inbox>,
    /// The limit on undecided renewals. Decided rounds that still await slow nodes do not count.
    max_count: usize,
    /// Leases whose renewal is delayed by that limit, ordered by expiry.
    waiting: BTreeMap<(Moment, u64), SharedLease>,
    /// Renewals with outstanding replies. Each has its own number, so that a late reply does not
    /// decide a later renewal.
    rounds: HashMap<u64, Renewal>,
    /// Leases whose renewal is queued or undecided.
    renewing: HashSet<u64>,
    /// The undecided rounds, by the end of their node timeout.
    timeouts: BTreeSet<(Moment, u64)>,
    last_round: u64,
    /// The ID of the newest lease at the previous poll.
    last_seen_id: u64,
}

impl Task {
    async fn run(mut self) {
        loop {
            let next = self.poll();
            if next == Next::Over {
                return;
            }
            tokio::select! {
                biased;
                replies = self.inbox.wait(1) => replies.iter().for_each(|delivery| self.answered(delivery)),
                () = self.shared.wake.notified() => {}
                () = rest(next) => {}
            }
        }
    }

    /// Expires or renews the leases that are due, and returns when to poll again.
    fn poll(&mut self) -> Next {
        let shared = Arc::clone(&self.shared);
        // Due leases leave the schedule below. This guard blocks `Watchdog::close`, which would miss them.
        let _polling = shared.polling.lock();
        let now = self.shared.clock.now();
        self.time_out_rounds(now);
        if self.layout.conflict().is_some() {
            self.lose_all(now);
        }

        loop {
            let due = shared.schedule().take_due(now);
            let Some((id, lease)) = due else { break };

            // Ends the lease only if its validity has run out.
            let has_ended = lease.expire();
            if has_ended {
                continue;
            }

            // A lease is first due shortly after its grant, so that `settle` can free the replies that
            // arrived after the quorum. It then goes back into the schedule without a renewal.
            let is_first_visit = lease.settle();
            if is_first_visit {
                shared.put(id, &lease);
            } else {
                self.queue_renewal(id, &lease);
            }
        }
        self.start_queued_renewals();

        let next = self.plan_next_poll(now);

        // Report the load after planning. If the plan found the schedule empty, the task stops polling,
        // so an earlier count of its leases would stay in effect and could keep delaying new locks.
        let demand = shared.schedule().demand;
        let outstanding_renewals = self.waiting.len().saturating_add(self.rounds.len());
        shared.headroom.update(demand, outstanding_renewals);
        next
    }

    /// Ends all leases, because clients with another layout may grant their locks. The keys stay.
    fn lose_all(&self, now: Moment) {
        let held: Vec<_> = self.shared.schedule().due.values().cloned().collect();
        for lease in held {
            lease.judge(Ownership::Gone, now, *lease.params);
        }
    }

    /// Returns when to poll again, and records that time in the schedule.
    fn plan_next_poll(&mut self, now: Moment) -> Next {
        let mut schedule = self.shared.schedule();
        if schedule.closed {
            return Next::Over;
        }

        let last_id = self.shared.last_id.load(Ordering::Relaxed);
        let has_new_leases = last_id != self.last_seen_id;
        self.last_seen_id = last_id;

        // Poll when the next lease is due or the next round times out, whichever comes first.
        let next_lease_due = schedule.due.keys().next().map(|(due, _lease_id)| *due);
        let next_timeout = self.timeouts.first().map(|(timeout, _round)| *timeout);
        let earliest = [next_lease_due, next_timeout].into_iter().flatten().min();
        let wait = match earliest {
            Some(due) => due.since(now).min(POLL_INTERVAL),
            // While locks are being acquired, keep polling, so that each new one need not wake this task.
            None if has_new_leases => POLL_INTERVAL,
            None => {
                schedule.next_poll = None;
                return Next::WhenWoken;
            }
        };
        schedule.next_poll = Some(now.plus(wait));
        Next::After(wait)
    }

    /// Marks locks as at risk, and schedules a retry, when their renewal is undecided after the
    /// node timeout. The round stays open, so that late replies still count.
    fn time_out_rounds(&mut self, now: Moment) {
        while let Some(&(timeout, number)) = self.timeouts.first() {
            if timeout > now {
                break;
            }
            self.timeouts.pop_first();
            let Some(round) = self.rounds.get_mut(&number) else { continue };

            round.log_overdue_nodes();
            round.lease.judge(Ownership::Unknown, round.started, *round.lease.params);

            // Allow the lease's next renewal, and schedule it.
            self.renewing.remove(&round.id);
            self.shared.put(round.id, &round.lease);

            round.repair(&self.inbox);
        }
    }

    fn queue_renewal(&mut self, id: u64, lease: &SharedLease) {
        if let Some(end) = lease.end() {
            // Do not start a second renewal until the first is decided or times out.
            if lease.params.renew_every.is_some() && self.renewing.insert(id) {
                self.waiting.insert((end, id), Arc::clone(lease));
            }
        }
        // Until the nodes reply, only the expiry needs a timer.
        self.shared.put_at(id, lease, Lease::end);
    }

    /// Starts queued renewals up to the limit, earliest expiry first. Without the limit, they would
    /// exceed the drivers' capacity and fail.
    fn start_queued_renewals(&mut self) {
        while self.undecided_renewals() < self.max_count {
            let Some(((_expiry, id), lease)) = self.waiting.pop_first() else { return };

            let number = self.last_round.wrapping_add(1);
            let started = lease.renew(|node| ReplyTo::new(&self.inbox, number, node));
            let Some(started) = started else {
                // The lease ended or expired while it was queued.
                self.renewing.remove(&id);
                continue;
            };

            let round = Renewal::new(lease, id, started);
            self.timeouts.insert((round.timeout(), number));
            self.rounds.insert(number, round);
            self.last_round = number;
        }

        if !self.waiting.is_empty() {
            tracing::trace!(count = self.waiting.len(), "renewals deferred by max_in_flight");
        }
    }

    /// Returns the number of renewals that have been sent, and are neither decided nor timed out.
    fn undecided_renewals(&self) -> usize {
        self.renewing.len().saturating_sub(self.waiting.len())
    }

    /// Records a node's reply, and applies the verdict if that reply decides its round.
    fn answered(&mut self, delivery: &Delivery) {
        let Some(round) = self.rounds.get_mut(&delivery.round) else { return };
        round.record_reply(&delivery.reply);

        if let Some(verdict) = round.take_verdict() {
            if verdict == Ownership::Ours {
                // A quorum has confirmed the renewal. Its latency shows how many locks the client can renew.
                self.shared.headroom.record(round.started, 0);
            }

            // Cancel the round's timeout, and allow the lease's next renewal. If the timeout has already
            // fired, `renewing` may now list the lease for a retry, so that entry must stay.
            let is_in_time = self.timeouts.remove(&(round.timeout(), delivery.round));
            if is_in_time {
                self.renewing.remove(&round.id);
            }

            // Apply the verdict and reschedule the lease. Skip a late `Unknown`: the timeout has already
            // marked the lock as at risk, and a retry may have succeeded since.
            if is_in_time || verdict != Ownership::Unknown {
                round.lease.judge(verdict, round.started, *round.lease.params);
                self.shared.put(round.id, &round.lease);
            }
        }

        // Restore the key on the nodes that reported it missing. Wait for the verdict first, because the
        // lock may turn out to be lost. If the round times out first, `time_out_rounds` restores it.
        if round.judged {
            round.repair(&self.inbox);
        }
        if Tally::of(&round.outcomes).is_complete() {
            self.rounds.remove(&delivery.round);
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.shared.headroom.open();

        // A simulated clock cannot be read from another thread.
        if matches!(self.shared.clock, Clock::System) {
            let held: Vec<SharedLease> = self.shared.schedule().due.values().cloned().collect();
            expire_without_runtime(&held, Lease::expire);
        }
    }
}

/// The round number for requests whose replies are ignored.
const NO_ROUND: u64 = 0;

/// When the task must next poll.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    After(Duration),
    /// No locks are held.
    WhenWoken,
    Over,
}

async fn rest(next: Next) {
    match next {
        Next::After(wait) => sleep(wait).await,
        Next::WhenWoken | Next::Over => std::future::pending().await,
    }
}
