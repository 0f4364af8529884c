//! Carries out the plan of one replica, and reports what keeps it from doing so.

use std::{cmp::Reverse, collections::BTreeMap, mem, time::Duration};

use futures::future::{join, join_all};
use tokio::{
    sync::mpsc::UnboundedSender,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    failures::Failures,
    handle::Handle,
    membership::{MAX_MEMBERS, Membership},
    plan::{INTERVAL, Join, Planner, Share, Status},
    probation::trial,
    term::Term,
};
use crate::{
    backend::limits::headroom::{self, REMEDY},
    client::{
        guard::fenced_guard::FencedGuard,
        locker::{Locker, check_runtime},
    },
    runtime::Moment,
    types::{AcquireError, options::check_count, resource::check_stem},
};

const MAX_PARTITIONS: usize = 1_024;
const LONGEST_SUFFIX: &str = "#member-64-of-1024";
/// Within this time, every other replica has read the locks and acted on them.
const REACTION_TIME: Duration = Duration::from_secs(4);
/// Within this time after its drain timeout, a term that is not blocked has ended.
const CANCELLATION_TIME: Duration = Duration::from_millis(500);
const JOIN_JITTER: Duration = Duration::from_millis(200);

/// A condition that is logged when it begins.
#[derive(Default)]
struct Warning {
    is_active: bool,
}

impl Warning {
    fn begins(&mut self, is_active: bool) -> bool {
        !mem::replace(&mut self.is_active, is_active) && is_active
    }
}

#[derive(Default)]
struct Warnings {
    no_room: Warning,
    other_count: Warning,
    crash_loop: Warning,
    too_many_members: Warning,
}

/// The result of a round's attempt to be a member.
enum Joined {
    Already,
    Now,
    /// The next round tries again.
    Not(AcquireError),
}

pub(super) struct Balancer {
    locker: Locker,
    name: String,
    count: usize,
    ttl: Duration,
    drain_timeout: Duration,
    /// When the replica gives up unless it has joined the members.
    join_by: Moment,
    /// The pause before the current round.
    pause: Duration,
    membership: Membership,
    planner: Planner,
    failures: Failures,
    terms: BTreeMap<usize, Handle>,
    acquired: UnboundedSender<Term>,
    /// Cancel this to stop all terms, and to make [`run`](Self::run) return.
    pub(super) draining: CancellationToken,
    warnings: Warnings,
}

impl Balancer {
    pub(super) fn new(
        locker: &Locker,
        name: &str,
        count: usize,
        drain_timeout: Duration,
        acquired: UnboundedSender<Term>,
    ) -> Result<Self, AcquireError> {
        check_stem(name, LONGEST_SUFFIX.len())?;
        check_count("the number of partitions", count, MAX_PARTITIONS)?;
        let ttl = locker.default_params()?.ttl;
        check_runtime()?;
        locker.warn_about_max_hold(name);

        let orphan_after = ttl.max(REACTION_TIME);
        Ok(Self {
            locker: locker.for_lock(name).labelled(name),
            name: name.to_owned(),
            count,
            ttl,
            drain_timeout,
            join_by: join_deadline(locker),
            pause: INTERVAL,
            membership: Membership::new(locker, name, count, ttl),
            planner: Planner::new(orphan_after, drain_timeout),
            failures: Failures::new(orphan_after),
            terms: BTreeMap::new(),
            acquired,
            draining: CancellationToken::new(),
            warnings: Warnings::default(),
        })
    }

    /// Balances until the replica has drained, or until an error that a retry cannot fix.
    pub(super) async fn run(mut self) -> Result<(), AcquireError> {
        let draining = self.draining.clone();
        let error = loop {
            tokio::select! {
                biased;
                () = draining.cancelled() => return self.drain().await,
                result = self.round() => match result {
                    Ok(()) => {}
                    Err(error) => break error,
                },
            }
        };

        // Returning would abort the work before the shutdown can report it.
        if error == AcquireError::ShutDown {
            join_all(self.terms.values().map(Handle::work_ended)).await;
        }
        Err(error)
    }

    async fn round(&mut self) -> Result<(), AcquireError> {
        // 1. Check on the running terms.
        self.remove_ended_terms();
        self.terms.values_mut().for_each(|term| term.observe(self.pause));
        self.warn_of_blocked_terms();

        // 2. Become or stay a member.
        let mut has_outage = false;
        let join = match self.stay_a_member().await? {
            Joined::Now => Join::New,
            Joined::Not(error) if is_outage(&error) => {
                has_outage = true;
                Join::Failed
            }
            Joined::Already | Joined::Not(_) => Join::Unchanged,
        };

        // 3. Take or give up partitions.
        if self.planner.begin_round(Status { is_ready: self.locker.is_ready(), join }) {
            match self.balance().await {
                Ok(()) => {}
                Err(error) if error.is_retryable() => has_outage = is_outage(&error),
                Err(error) => return Err(error),
            }
        }

        // 4. Report what kept the replica from its plan.
        if has_outage {
            self.planner.record_outage();
        }
        self.report();

        // 5. Wait for the next round.
        self.pause = self.next_pause(join);
        self.locker
            .background
            .until_closing(sleep(self.pause))
            .await
            .ok_or(AcquireError::ShutDown)?;
        self.locker.backend.closed().map_or(Ok(()), Err)
    }

    /// A replica in a crash loop takes its predecessor's partitions if it is the first to find them
    /// free. The others therefore look more often. The jitter keeps a regular loop from matching the TTL.
    fn next_pause(&self, join: Join) -> Duration {
        let random = || f64::from(self.locker.random.percent()) / 100.0;
        if matches!(join, Join::New) {
            INTERVAL.saturating_add(JOIN_JITTER.mul_f64(random()))
        } else if self.membership.probation.applies(self.locker.clock.now()) {
            INTERVAL.mul_f64(0.25 + random() / 2.0)
        } else {
            INTERVAL
        }
    }

    fn remove_ended_terms(&mut self) {
        let now = self.locker.clock.now();
        self.terms.retain(|partition, term| {
            if !term.ended.is_cancelled() {
                return true;
            }
            if term.activity.has_failed_quickly() {
                self.failures.record_quick_failure(*partition, now);
            } else {
                self.failures.end_streak(*partition);
            }
            false
        });
    }

    /// Joins the members, unless this replica already is one. Each round as a member restarts the
    /// time that the replica has to join again.
    ///
    /// Returns an error if a retry cannot fix it, or if the time to join has elapsed.
    async fn stay_a_member(&mut self) -> Result<Joined, AcquireError> {
        if self.membership.has_joined() {
            self.join_by = join_deadline(&self.locker);
            return Ok(Joined::Already);
        }

        if let Err(error) = self.join().await {
            let may_retry = error.is_retryable() && self.locker.clock.now() < self.join_by;
            return if may_retry { Ok(Joined::Not(error)) } else { Err(error) };
        }
        self.join_by = join_deadline(&self.locker);
        Ok(Joined::Now)
    }

    async fn join(&mut self) -> Result<(), AcquireError> {
        self.membership.join().await?;
        self.planner.joined(self.locker.clock.now().plus(trial(self.ttl)));
        Ok(())
    }

    /// Leaves the members, so that their shares cover the partitions that this replica releases, and
    /// waits for its terms. Fails if a shutdown has cancelled one of them.
    async fn drain(&mut self) -> Result<(), AcquireError> {
        let ends = join_all(self.terms.values().map(|term| term.ended.cancelled()));
        let limit = self.drain_timeout.saturating_add(CANCELLATION_TIME);
        timeout(limit, join(self.membership.leave(), ends)).await.ok();

        if self.terms.values().any(Handle::is_interrupted) {
            return Err(AcquireError::ShutDown);
        }
        for (partition, term) in &self.terms {
            if !term.ended.is_cancelled() {
                tracing::warn!(
                    name = self.lock_of(*partition),
                    "the drain timeout has elapsed, but the partition's work is blocked, or a task \
                     still has a clone of its guard"
                );
            }
        }
        Ok(())
    }

    fn lock_of(&self, partition: usize) -> String {
        format!("{}#partition-{partition}", self.name)
    }

    /// Blocking work can outlast its lock.
    fn held_terms(&self) -> impl Iterator<Item = &Handle> {
        self.terms.values().filter(|term| !term.is_lost())
    }

    /// Counts the terms that are not about to end. Another one moves in place of an overdue term.
    fn leading(&self) -> usize {
        let stays =
            |term: &&Handle| !term.stop.is_cancelled() || term.is_overdue(self.drain_timeout);
        self.held_terms().filter(stays).count()
    }

    /// Signals terms to stop until `target` remain. Blocked terms come last, because they may not react.
    fn give_up_all_but(&self, target: usize) {
        let excess = self.leading().saturating_sub(target);
        let mut running: Vec<_> =
            self.held_terms().filter(|term| !term.stop.is_cancelled()).collect();
        running.sort_by_key(|term| Reverse(term.blocked_for()));
        running.iter().rev().take(excess).for_each(|term| term.stop.cancel());
    }

    fn has_room(&self) -> bool {
        self.locker.backend.headroom().refusal().is_none()
    }

    async fn balance(&mut self) -> Result<(), AcquireError> {
        let (share, mut free) = self.read().await;
        let now = self.locker.clock.now();
        self.planner.observe(&free, now);
        let plan = self.planner.plan(share, self.leading(), now);

        self.give_up_all_but(plan.target);
        // Rejoining interrupts adopted work, in vain while this replica's old work still blocks it.
        let is_blocked = self.terms.values().any(Handle::is_lost);
        if plan.should_rejoin && self.has_room() && !is_blocked {
            self.planner.rejoined();
            self.membership.leave().await;
            return self.join().await;
        }

        // A lone replica keeps trying, because no other one could take over.
        if self.membership.has_others() {
            free.retain(|partition| {
                let free_since = self.planner.free_since(*partition).unwrap_or(now);
                !self.failures.should_avoid(*partition, free_since, now)
            });
        }
        // The longest wait comes first. Breaking ties at random reduces collisions between replicas.
        free.sort_by_cached_key(|partition| {
            (self.planner.free_since(*partition), self.locker.random.bits())
        });
        self.take(free, plan.target).await
    }

    /// Returns this replica's share if it is known, and the free partitions.
    async fn read(&mut self) -> (Option<Share>, Vec<usize>) {
        let partitions = (0..self.count).map(|partition| self.lock_of(partition));
        let locks: Vec<_> = partitions.chain(self.membership.locks()).collect();
        let reads = self.locker.backend.poll_owners(&locks).await;
        let (partitions, members) = reads.split_at_checked(self.count).unwrap_or_default();

        let has_changed = self.membership.update(members, self.locker.clock.now());
        if has_changed == Some(true) {
            self.planner.members_changed();
        }

        let mut free = Vec::new();
        for (partition, read) in partitions.iter().enumerate() {
            let has_no_holder = read.as_ref().is_some_and(|lock| lock.owner.is_none());
            if has_no_holder && !self.terms.contains_key(&partition) {
                free.push(partition);
            }
        }
        (has_changed.and(self.membership.share()), free)
    }

    /// Tries the partitions in order, until the replica leads `target` of them.
    async fn take(&mut self, free: Vec<usize>, target: usize) -> Result<(), AcquireError> {
        let mut free = free.into_iter();
        // The batches grow, so that a failing server receives only one attempt.
        let mut batch_size = 1;
        loop {
            let wanted = target.saturating_sub(self.leading());
            let batch: Vec<_> = free.by_ref().take(wanted.min(batch_size)).collect();
            if batch.is_empty() || !self.has_room() {
                return Ok(());
            }

            let locks: Vec<_> = batch.iter().map(|partition| self.lock_of(*partition)).collect();
            let results = join_all(locks.iter().map(|lock| self.locker.try_patiently(lock))).await;
            let mut outcome = Ok(());
            for (partition, result) in batch.into_iter().zip(results) {
                match result {
                    Ok(guard) => self.start_term(partition, guard),
                    Err(error) if error.is_contended() => {}
                    Err(error) => outcome = Err(error),
                }
            }
            outcome?;
            batch_size = batch_size.saturating_mul(2).min(self.locker.backend.max_fan_out());
        }
    }

    fn start_term(&mut self, partition: usize, guard: FencedGuard) {
        let handle = Handle::new(guard.lease(), &self.draining);
        let term = Term::new(guard, &handle, partition, self.drain_timeout, self.draining.clone());
        self.terms.insert(partition, handle);
        self.planner.taken(partition);
        self.acquired.send(term).ok();
    }

    fn warn_of_blocked_terms(&mut self) {
        let limit = self.drain_timeout.max(self.ttl);
        for (partition, term) in &mut self.terms {
            let is_stuck = term.blocked_for() >= limit || term.is_overdue(self.drain_timeout);
            if !is_stuck || mem::replace(&mut term.has_warned, true) {
                continue;
            }
            let problem = if term.is_lost() {
                "the partition's work has lost its lock, but has not returned, or a task still has a \
                 clone of its guard; this replica cannot lead the partition until then"
            } else if term.has_started() {
                "the partition's work is blocked, and keeps its lock; check it for a synchronous call \
                 that hangs, and for a task that still has a clone of its guard"
            } else {
                "the partition's work has not started, because a synchronous call blocks the \
                 calling task or all worker threads; move such calls to spawn_blocking"
            };
            tracing::warn!(name = self.name, partition, "{problem}");
        }
    }

    fn report(&mut self) {
        let name = self.name.as_str();
        let now = self.locker.clock.now();

        let partitions = self.planner.orphans(now.before(REACTION_TIME));
        if self.warnings.no_room.begins(partitions > 0 && !self.has_room()) {
            tracing::warn!(
                name,
                "{partitions} partitions have no leader, because no replica can renew more locks; \
                 add replicas, {REMEDY}"
            );
        }

        let replicas = self.membership.differing_since(now.before(self.ttl));
        if self.warnings.other_count.begins(replicas > 0) {
            tracing::warn!(
                name,
                count = self.count,
                replicas,
                "other replicas use a different number of partitions; pass the same count everywhere"
            );
        }

        if self.warnings.crash_loop.begins(self.membership.probation.suspects_crash_loop(now)) {
            tracing::warn!(
                name,
                "replicas keep leaving soon after they join, so a new one gets its share only after \
                 {:?}; check for a replica that restarts in a loop",
                trial(self.ttl)
            );
        }

        let stands_by = self.membership.is_full() && !self.membership.has_joined();
        if self.warnings.too_many_members.begins(stands_by) {
            tracing::warn!(
                name,
                "standing by, because {MAX_MEMBERS} replicas already share the partitions"
            );
        }
    }
}

fn join_deadline(locker: &Locker) -> Moment {
    locker.clock.now().plus(locker.context.defaults.election_wait)
}

fn is_outage(error: &AcquireError) -> bool {
    !error.is_contended() && !headroom::is_refusal(error)
}
