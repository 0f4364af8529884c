//! Carries out the plan of one replica, and reports what keeps it from doing so.

use std::{collections::BTreeMap, convert::Infallible, mem, time::Duration};

use futures::future::join_all;
use tokio::{sync::mpsc::UnboundedSender, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    membership::{MAX_MEMBERS, Membership},
    plan::{INTERVAL, Join, Planner, Status},
    term::PartitionGuard,
};
use crate::{
    backend::headroom::{self, REMEDY},
    client::{
        guard::fenced_guard::FencedGuard,
        locker::{Locker, check_runtime},
    },
    types::{AcquireError, options::check_count, resource::check_stem},
};

const MAX_PARTITIONS: usize = 1_024;
const LONGEST_SUFFIX: &str = "#member-64-of-1024";
/// Within this time, every other replica has read the locks and acted on them.
const REACTION_TIME: Duration = Duration::from_secs(4);

/// The balancer's side of a running term.
struct Handle {
    stop: CancellationToken,
    ended: CancellationToken,
}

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
    outage: Warning,
    no_room: Warning,
    other_count: Warning,
    too_many_members: Warning,
}

pub(super) struct Balancer {
    locker: Locker,
    name: String,
    count: usize,
    ttl: Duration,
    membership: Membership,
    planner: Planner,
    terms: BTreeMap<usize, Handle>,
    acquired: UnboundedSender<PartitionGuard>,
    warnings: Warnings,
}

impl Balancer {
    pub(super) fn new(
        locker: &Locker,
        name: &str,
        count: usize,
        acquired: UnboundedSender<PartitionGuard>,
    ) -> Result<Self, AcquireError> {
        check_stem(name, LONGEST_SUFFIX.len())?;
        check_count("the number of partitions", count, MAX_PARTITIONS)?;
        let ttl = locker.default_params()?.ttl;
        check_runtime()?;

        Ok(Self {
            locker: locker.for_lock(name),
            name: name.to_owned(),
            count,
            ttl,
            membership: Membership::new(locker, name, count),
            planner: Planner::new(ttl.max(REACTION_TIME)),
            terms: BTreeMap::new(),
            acquired,
            warnings: Warnings::default(),
        })
    }

    pub(super) async fn run(mut self) -> Result<Infallible, AcquireError> {
        let locker = self.locker.clone();
        let wait = locker.context.defaults.election_wait;
        let mut join_by = locker.clock.now().plus(wait);
        loop {
            let was_member = self.membership.has_joined();
            let joined = self.membership.join().await;
            match &joined {
                Ok(()) => join_by = locker.clock.now().plus(wait),
                Err(error) if error.is_retryable() && locker.clock.now() < join_by => {}
                Err(error) => return Err(error.clone()),
            }

            let join = match &joined {
                Ok(()) if !was_member => Join::New,
                Err(error) if is_outage(error) => Join::Failed,
                Ok(()) | Err(_) => Join::Unchanged,
            };
            let may_act = self.planner.begin_round(Status { is_ready: locker.is_ready(), join });
            let result = if may_act { self.balance().await.and(joined) } else { joined };
            let outage = match result {
                Err(error) if !error.is_retryable() => return Err(error),
                result => result.err().filter(is_outage),
            };
            if outage.is_some() {
                self.planner.record_outage();
            }
            self.report(outage.as_ref());

            locker.background.until_closing(sleep(INTERVAL)).await.ok_or(AcquireError::ShutDown)?;
            if let Some(error) = locker.backend.closed() {
                return Err(error);
            }
        }
    }

    fn lock_of(&self, partition: usize) -> String {
        format!("{}#partition-{partition}", self.name)
    }

    fn leading(&self) -> impl Iterator<Item = &Handle> {
        self.terms.values().filter(|term| !term.stop.is_cancelled())
    }

    fn has_room(&self) -> bool {
        self.locker.backend.headroom().refusal().is_none()
    }

    async fn balance(&mut self) -> Result<(), AcquireError> {
        self.terms.retain(|_, term| !term.ended.is_cancelled());
        let (share, mut free) = self.read().await;
        let now = self.locker.clock.now();
        self.planner.observe(&free, now);
        let plan = self.planner.plan(share, self.leading().count(), now);

        self.leading().skip(plan.target).for_each(|term| term.stop.cancel());
        if plan.should_rejoin && self.has_room() {
            self.planner.rejoined();
            self.membership.leave().await;
            return self.membership.join().await;
        }

        // The longest wait comes first. Breaking ties at random reduces collisions between replicas.
        free.sort_by_cached_key(|partition| {
            (self.planner.free_since(*partition), self.locker.random.bits())
        });
        self.take(free, plan.target).await
    }

    /// Returns this replica's share if it is known, and the free partitions.
    async fn read(&mut self) -> (Option<usize>, Vec<usize>) {
        let partitions = (0..self.count).map(|partition| self.lock_of(partition));
        let locks: Vec<_> = partitions.chain(self.membership.locks()).collect();
        let reads = self.locker.backend.poll_locks(&locks).await;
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
            let wanted = target.saturating_sub(self.leading().count());
            let batch: Vec<_> = free.by_ref().take(wanted.min(batch_size)).collect();
            if batch.is_empty() {
                return Ok(());
            }

            let locks: Vec<_> = batch.iter().map(|partition| self.lock_of(*partition)).collect();
            let results =
                join_all(locks.iter().map(|lock| self.locker.try_acquire_fenced(lock))).await;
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
        let stop = CancellationToken::new();
        let ended = CancellationToken::new();
        self.terms.insert(partition, Handle { stop: stop.clone(), ended: ended.clone() });
        self.planner.taken(partition);
        self.acquired.send(PartitionGuard { guard, partition, stop, ended }).ok();
    }

    fn report(&mut self, outage: Option<&AcquireError>) {
        let name = self.name.as_str();
        let now = self.locker.clock.now();

        if self.warnings.outage.begins(outage.is_some()) {
            let error = outage.map(tracing::field::display);
            tracing::warn!(name, error, "cannot acquire partitions; retrying");
        }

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

        let stands_by = self.membership.is_full() && !self.membership.has_joined();
        if self.warnings.too_many_members.begins(stands_by) {
            tracing::warn!(
                name,
                "standing by, because {MAX_MEMBERS} replicas already share the partitions"
            );
        }
    }
}

fn is_outage(error: &AcquireError) -> bool {
    !error.is_contended() && !headroom::is_refusal(error)
}
