//! Spreads the leadership of numbered partitions over the replicas.
//!
//! Every 2 s, each replica's [`balancer`]:
//!
//! 1. reads the locks of all partitions, and of all [members](membership);
//! 2. [plans](plan) which partitions to take and how many to give up;
//! 3. starts a [`term`] for each lock that it acquires, or signals terms to stop.
//!
//! Two rules keep a bad replica from stalling its partitions: one for [crash loops](probation), and one
//! for [failing work](failures).
//!
//! When it drains, it leaves the members, signals all terms and waits for them.
//!
//! Exclusion rests only on each partition's lock. Everything else can at worst upset the balance.

mod plan;
mod probation;
mod failures;
mod activity;
mod handle;
pub(crate) mod term;
mod membership;
mod balancer;

use std::{fmt::Display, pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{sync::mpsc::unbounded_channel, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use self::{
    balancer::Balancer,
    term::{PartitionGuard, Term},
};
use super::election::LeadError;
use crate::client::locker::Locker;

const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_secs(25);
/// The drain timeout of [`Locker::lead_partitions`].
const FIXED_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a drain waits for the last releases, which otherwise continue in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of [`Locker::lead_partitions_until`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Partitions {
    count: usize,
    drain_timeout: Duration,
}

impl Partitions {
    /// Describes the partitions `0..count`. The count is at most 1,024, and must be the same on
    /// every replica.
    pub fn new(count: usize) -> Self {
        Self { count, drain_timeout: DEFAULT_DRAIN_TIMEOUT }
    }

    /// Sets how long work may continue after the [signal to stop](PartitionGuard::stop_requested),
    /// when its partition moves or its replica drains. Defaults to 25 s, which fits the default
    /// grace period of Kubernetes.
    pub fn drain_timeout(mut self, limit: Duration) -> Self {
        self.drain_timeout = limit;
        self
    }
}

impl Locker {
    /// Runs `work` for this replica's share of the partitions, until `stop` resolves.
    ///
    /// Call this on up to 64 replicas, with the same `name`. Each partition has one leader at a
    /// time, which holds the lock `<name>#partition-<number>` and runs a clone of `work` in its own
    /// task, on the caller's runtime.
    ///
    /// A replica starts its first work after 2 s, so that replicas that start together count each other.
    /// Shares differ by at most one. When a replica joins or leaves, only the necessary partitions
    /// move. Their work is [signalled](PartitionGuard::stop_requested) within a few seconds, and
    /// cancelled unless it returns within the [drain timeout](Partitions::drain_timeout). After a
    /// crash, a move also takes the TTL. If its lock is lost, work is cancelled at once, as in
    /// [`lead_with`](Self::lead_with).
    ///
    /// If `work` returns or panics without a signal, its partition is released, and starts again
    /// within about 6 s if the shares are even. Errors and panics are logged as warnings.
    ///
    /// # Draining
    ///
    /// Once `stop` resolves, the replica takes no further partition, and signals all its work. It
    /// releases each partition as soon as its work returns, and another replica takes it within a
    /// few seconds. The call returns when all work has returned, or at most 2 s after the drain
    /// timeout, with a warning for each partition that has not. Call [`shutdown`](Self::shutdown)
    /// only afterwards.
    ///
    /// # Blocking work
    ///
    /// Synchronous calls belong in `spawn_blocking` or `block_in_place`. Such work outlives a
    /// cancellation, so it must check [`is_stop_requested`](PartitionGuard::is_stop_requested). Move
    /// a clone of the guard into `spawn_blocking`, which keeps the lock until that clone is dropped.
    /// After a [shutdown](Self::shutdown), the lock lasts only until it expires.
    ///
    /// Work that blocks its thread in any other way also keeps its lock. The client warns about it
    /// after the drain timeout or the TTL, whichever is longer, and moves another partition in its
    /// place. The other partitions and the drain continue only if the runtime has a free worker
    /// thread, and the client has its [dedicated thread](crate::LockerBuilder::dedicated_thread).
    /// Even then, tokio stalls the task that the blocked work woke last, for example through a pool.
    ///
    /// This future starts the tasks and polls `stop`, so do not join it with one that blocks.
    ///
    /// # Bad replicas
    ///
    /// If a partition's work fails or panics within 4 s, three times in a row, the replica leaves
    /// that partition to the others for 20 s. **Slower failures are not detected.** A replica
    /// without partitions asks for its share again at growing intervals of up to about five minutes.
    /// If it still fails, those partitions stall for about 25 s each time, and for about 12 s more
    /// per further failing replica. A partition that fails on every replica is retried less often,
    /// unless there is only one replica, so it can take 25 s to resume after an outage. After an outage that
    /// fails all work, the shares stay uneven for about a minute, and one replica can get twice its share.
    ///
    /// If a replica leaves within 70 s of joining, even gracefully, the older replicas count no newcomer
    /// for 30 s. If a later replica also leaves early within ten minutes, they log a warning, and for
    /// ten minutes a new replica gets its share only after about 75 s. During a rollout in either
    /// period, one older replica can briefly lead all partitions.
    ///
    /// Apart from the 4 s and the ten minutes, these times grow with the TTL, and are for its default.
    ///
    /// # Uneven shares
    ///
    /// The oldest replicas get the larger shares under every name, so prefer one name with many
    /// partitions. A crashed replica counts for one TTL, so a quicker replacement briefly takes
    /// partitions from the others. On Redis, moves take longer while round trips exceed the node timeout.
    ///
    /// Any replica takes a partition that has been free for the TTL, or for 4 s if that is longer,
    /// even above its share. Work therefore continues beside a replica that takes nothing, for
    /// example because it cannot renew more locks. The shares even out after it has recovered.
    ///
    /// A replica logs a warning if no replica has room for some partitions, if another one uses a
    /// different `count`, or if it stands by because there are already 64.
    ///
    /// # Load
    ///
    /// Each replica holds two locks named `<name>#member-…`. Every 2 s, it reads those of all
    /// replicas and partitions in a few batches.
    ///
    /// # Errors
    ///
    /// Returns [`LeadError`] if the name, count or options are invalid, if the client has stopped,
    /// or if a timeout set by [`with_options`](Self::with_options) elapses before the replica joins.
    /// Returns an error even after `stop` if a shutdown has cancelled work.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future aborts all work without draining it. Each lock is released
    /// in the background, once its work has been dropped.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn consume_batch(_: usize, _: quorumlock::FencingToken) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), quorumlock::LeadError> {
    /// use quorumlock::Partitions;
    ///
    /// let stop = tokio::signal::ctrl_c();
    /// locker
    ///     .lead_partitions_until("orders", Partitions::new(12), stop, async |term, partition| {
    ///         while !term.is_stop_requested() {
    ///             consume_batch(partition, term.token()).await?;
    ///         }
    ///         Ok::<_, std::io::Error>(())
    ///     })
    ///     .await?;
    /// locker.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lead_partitions_until<F, E>(
        &self,
        name: &str,
        partitions: Partitions,
        stop: impl Future,
        work: impl FnOnce(Arc<PartitionGuard>, usize) -> F + Clone + Send + 'static,
    ) -> Result<(), LeadError>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let Partitions { count, drain_timeout } = partitions;
        let (sender, mut acquired) = unbounded_channel();
        let balancer = Balancer::new(self, name, count, drain_timeout, sender)?;
        let draining = balancer.draining.clone();
        // An abort cannot reach work that does not yield.
        let _signal_on_drop = draining.clone().drop_guard();

        // On the client's own runtime, the balancer runs even if work blocks all of the caller's threads.
        let (caller, mut balancing) =
            self.background.spawn_beside_caller(balancer.run().boxed())?;

        let mut stop = pin!(stop);
        let mut terms = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                _ = &mut stop, if !draining.is_cancelled() => draining.cancel(),
                drained = &mut balancing => break drained?,
                Some(term) = acquired.recv() => {
                    let task = run_shared(term, work.clone());
                    terms.push(AbortOnDropHandle::new(caller.spawn(task.in_current_span())));
                }
                Some(_) = terms.next() => {}
            }
        }
        timeout(RELEASE_TIMEOUT, terms.count()).boxed().await.ok();
        Ok(())
    }

    /// Like [`lead_partitions_until`](Self::lead_partitions_until), for work that borrows from its
    /// caller or is not `Send`. Replicas of both methods can share partitions.
    ///
    /// All of a replica's partitions run within this future, so one that blocks stops the others.
    /// The method cannot drain, and work that has to move gets 5 s to return.
    ///
    /// # Errors
    ///
    /// See [`lead_partitions_until`](Self::lead_partitions_until).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future cancels all work and releases the locks in the background.
    pub async fn lead_partitions(
        &self,
        name: &str,
        count: usize,
        work: impl AsyncFnOnce(&PartitionGuard, usize) + Clone,
    ) -> Result<!, LeadError> {
        let (sender, mut acquired) = unbounded_channel();
        let mut balancing =
            Balancer::new(self, name, count, FIXED_DRAIN_TIMEOUT, sender)?.run().boxed();

        let mut terms = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Err(error) = &mut balancing => return Err(error.into()),
                Some(term) = acquired.recv() => terms.push(run_borrowed(term, work.clone())),
                Some(()) = terms.next() => {}
            }
        }
    }
}

async fn run_shared<F, E>(term: Term, work: impl FnOnce(Arc<PartitionGuard>, usize) -> F)
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let work = async move |guard: PartitionGuard, partition| {
        // This clone keeps weak references to the guard alive for as long as the work runs.
        let guard = guard.into_shared();
        work(Arc::clone(&guard), partition).await
    };
    term.run(work).await;
}

async fn run_borrowed(term: Term, work: impl AsyncFnOnce(&PartitionGuard, usize)) {
    let work = async move |guard: PartitionGuard, partition| {
        work(&guard, partition).await;
        Ok::<_, !>(())
    };
    term.run(work).await;
}
