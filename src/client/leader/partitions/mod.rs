//! Spreads the leadership of numbered partitions over the replicas.
//!
//! Every 2 s, each replica's [`balancer`]:
//!
//! 1. reads the locks of all partitions, and of all [members](membership);
//! 2. [plans](plan) which partitions to take and how many to give up;
//! 3. starts a [`term`] for each lock that it acquires, or signals terms to stop.
//!
//! Exclusion rests only on each partition's lock. Everything else can at worst upset the balance.

mod plan;
pub(crate) mod term;
mod membership;
mod balancer;

use std::convert::Infallible;

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::sync::mpsc::unbounded_channel;

use self::{balancer::Balancer, term::PartitionGuard};
use super::election::LeadError;
use crate::client::locker::Locker;

impl Locker {
    /// Runs `work` for this replica's share of the partitions `0..count`.
    ///
    /// Call this on up to 64 replicas, with the same `name` and a `count` of at most 1,024. Each
    /// partition has one leader at a time, which holds the lock `<name>#partition-<number>` and
    /// runs a clone of `work`. All of a replica's partitions run concurrently within this future.
    ///
    /// A replica starts its first work after 2 s, so that replicas that start together count each other.
    /// Shares differ by at most one. When a replica joins or leaves, only the necessary partitions
    /// move, within 15 s, or within that plus the TTL after a crash. Work that has to move is
    /// [signalled](PartitionGuard::stop_requested), and cancelled unless it returns within 5 s. If
    /// its lock is lost, it is cancelled at once, as in [`lead_with`](Self::lead_with).
    ///
    /// If `work` returns or panics without a signal, its partition is released, and starts again
    /// within about 6 s if the shares are even. Handle its errors inside the closure.
    ///
    /// # Uneven shares
    ///
    /// The oldest replicas get the larger shares under every name, so prefer one name with many
    /// partitions. A crashed replica counts for one TTL, so a quicker replacement briefly takes
    /// partitions from the others. On Redis, moves can take longer than 15 s while round trips
    /// exceed the node timeout.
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
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future cancels all work and releases the locks in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn consume_batch(_partition: usize, _token: quorumlock::FencingToken) {}
    /// # async fn example(locker: quorumlock::Locker) -> Result<(), quorumlock::LeadError> {
    /// locker
    ///     .lead_partitions("orders", 12, async |term, partition| {
    ///         while !term.is_stop_requested() {
    ///             consume_batch(partition, term.token()).await;
    ///         }
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lead_partitions(
        &self,
        name: &str,
        count: usize,
        work: impl AsyncFnOnce(&PartitionGuard, usize) + Clone,
    ) -> Result<Infallible, LeadError> {
        let (sender, mut acquired) = unbounded_channel();
        let mut balancing = Balancer::new(self, name, count, sender)?.run().boxed();
        self.warn_about_max_hold(name);

        let mut terms = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Err(error) = &mut balancing => return Err(error.into()),
                Some(guard) = acquired.recv() => terms.push(term::run(guard, work.clone())),
                Some(()) = terms.next() => {}
            }
        }
    }
}
