//! Reports the releases of a worker that is dropped with its runtime.

use super::Worker;
use crate::backend::redis::driver::{Message, Release};

impl Worker {
    pub(super) fn report_interruption(&mut self) {
        let Self { queue, pending_releases, common, admission, .. } = self;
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
