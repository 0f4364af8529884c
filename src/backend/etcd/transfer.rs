//! Transfers a key to another lease, which keeps its value, its token and its place in the queue.
//!
//! A leader that resumes after a pause revokes the leases that have expired by its own timers, although
//! its successor has renewed them. A revocation carries no Raft term, so the cluster accepts it.
//!
//! A keep-alive therefore only extends the validity in the term in which its lease was granted. In a later
//! term, the renewal grants a new lease, which no earlier leader knows, and transfers the key to it. The old
//! lease is left to expire. No leader revokes it before the validity that it gave has ended.

use std::{iter, sync::Arc, time::Duration};

use etcd_client::{Compare, CompareOp, PutOptions, Txn, TxnOp};

use super::{
    members::{Class, Members, Outcome, found},
    readers::is_revoked_reader,
};

/// A lease on the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Granted {
    pub(super) id: i64,
    /// A Raft term that had begun before the lease was requested.
    pub(super) term: u64,
}

/// The leases that may have one key.
pub(super) struct Candidates {
    /// The latest lease that is known to have had the key.
    pub(super) current: Granted,
    /// The targets of unconfirmed transfers from it. At most one of those can succeed.
    targets: Vec<Granted>,
}

impl Candidates {
    pub(super) fn new(current: Granted) -> Self {
        Self { current, targets: Vec::new() }
    }

    pub(super) fn ids(&self) -> Vec<i64> {
        iter::once(&self.current).chain(&self.targets).map(|lease| lease.id).collect()
    }

    pub(super) fn add_target(&mut self, target: Granted) {
        self.targets.push(target);
    }

    /// Records that a transfer from the lease `source` has found the key on the lease `found`. Returns
    /// the leases that can no longer have it.
    pub(super) fn settle(&mut self, source: i64, found: i64) -> Vec<i64> {
        // A concurrent renewal may have settled this transfer, and begun a later one.
        let target = self.targets.iter().find(|target| target.id == found);
        let Some(&target) = target.filter(|_| self.current.id == source) else { return Vec::new() };

        let mut obsolete = self.ids();
        obsolete.retain(|id| *id != found);
        *self = Self::new(target);
        obsolete
    }
}

/// A key, and the leases between which it is to move.
pub(super) struct Transfer<'a> {
    pub(super) key: &'a str,
    /// The key's create revision.
    pub(super) revision: i64,
    pub(super) source: i64,
    pub(super) target: i64,
}

impl Transfer<'_> {
    /// Returns the lease that has the key afterwards, or `None` if the key is gone or revoked.
    ///
    /// A key never returns to a lease, so a delayed copy of the request cannot undo a later transfer.
    pub(super) async fn send(
        &self,
        members: &Arc<Members>,
        class: Class,
        limit: Duration,
    ) -> Outcome<Option<i64>> {
        let exists = Compare::create_revision(self.key, CompareOp::Equal, self.revision);
        let is_on_source = Compare::lease(self.key, CompareOp::Equal, self.source);
        let options = PutOptions::new().with_ignore_value().with_lease(self.target);
        let put = TxnOp::put(self.key, "", Some(options));
        let read = TxnOp::get(self.key, None);
        let txn =
            Txn::new().when([exists, is_on_source]).and_then([put, read.clone()]).or_else([read]);

        let response = members.txn(class, limit, txn).await?;
        let key = found(&response.value)
            .find(|key| key.create_revision() == self.revision && !is_revoked_reader(key));
        Ok(response.with(key.map(|key| key.lease())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_targets(ids: &[i64]) -> Candidates {
        let mut candidates = Candidates::new(Granted { id: 1, term: 1 });
        for id in ids {
            candidates.add_target(Granted { id: *id, term: 2 });
        }
        candidates
    }

    #[test]
    fn key_may_have_followed_an_earlier_transfer() {
        let mut candidates = with_targets(&[2, 3]);
        assert_eq!(candidates.settle(1, 2), [1, 3]);
        assert_eq!((candidates.current, candidates.ids()), (Granted { id: 2, term: 2 }, vec![2]));
    }

    #[test]
    fn foreign_lease_and_outdated_transfer_settle_nothing() {
        let mut candidates = with_targets(&[2, 3]);
        for (source, found) in [(1, 9), (9, 2)] {
            assert!(candidates.settle(source, found).is_empty());
            assert_eq!(candidates.ids(), [1, 2, 3]);
        }
    }
}
