//! Warns once if the client's runtime ends before the servers have confirmed its releases.
//!
//! The releases are not delivered at that point, because blocking work may still run under the locks.

use std::{collections::BTreeSet, mem::DropGuard, sync::Arc};

use crate::{runtime::Mutex, types::blocking};

#[derive(Debug)]
pub(crate) struct ExitLog {
    nodes: usize,
    /// The nodes that have missed a release. `None` once no warning may follow.
    missed: Mutex<Option<BTreeSet<usize>>>,
}

impl ExitLog {
    /// `nodes` is the number of nodes that each need a release of their own.
    pub(crate) fn new(nodes: usize) -> Arc<Self> {
        Arc::new(Self { nodes, missed: Mutex::new(Some(BTreeSet::new())) })
    }

    /// Prevents the warning, because a shutdown reports its own unconfirmed releases.
    pub(crate) fn shutting_down(&self) {
        *self.missed.lock() = None;
    }

    /// Records a release that `node` will never confirm. A minority does not keep the lock held.
    pub(crate) fn missed_by(&self, node: usize) {
        let mut state = self.missed.lock();
        let Some(missed) = &mut *state else { return };
        missed.insert(node);
        if missed.len() < blocking(self.nodes) {
            return;
        }

        *state = None;
        drop(state);
        tracing::warn!(
            "the runtime ended before all releases were confirmed, so locks may stay held until their \
             TTL expires; await `Locker::shutdown()` before the program exits, also after an error"
        );
    }

    /// Wraps a background release on a backend with one node. Dropping it unfinished causes the warning.
    pub(crate) fn watch<F: Future<Output = ()>>(
        self: &Arc<Self>,
        release: F,
    ) -> impl Future<Output = ()> + use<F> {
        let unfinished = DropGuard::new(Arc::clone(self), |log| log.missed_by(0));
        async move {
            release.await;
            DropGuard::dismiss(unfinished);
        }
    }
}
