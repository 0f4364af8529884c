//! Reports the releases of a worker that is dropped with its runtime.

use super::Worker;
use crate::backend::redis::driver::{Message, Release};

/// Borrows the worker for as long as its event loop runs.
pub(super) struct Interruptible<'a> {
    pub(super) worker: &'a mut Worker,
    pub(super) has_finished: bool,
}

impl Drop for Interruptible<'_> {
    fn drop(&mut self) {
        if self.has_finished {
            return;
        }

        let Worker { queue, pending_releases, common, admission, .. } = &mut *self.worker;
        // The handle reports any later release.
        queue.close();
        let mut has_releases = pending_releases.iter().any(Release::frees_lock);
        while let Ok(message) = queue.try_recv() {
            has_releases |=
                matches!(message, Message::Release { release, .. } if release.frees_lock());
        }
        if has_releases {
            common.exit_log.missed_by(admission.index);
        }
    }
}
