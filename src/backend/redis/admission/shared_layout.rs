//! Shares the [`Layout`] between the shards of one client.

use std::sync::{Arc, OnceLock};

use super::notifier::Notifier;
use crate::{backend::redis::safety::admission::Layout, runtime::Mutex, types::LayoutError};

/// The layout of an unsharded client never changes.
#[derive(Debug, Default)]
pub(crate) struct SharedLayout {
    layout: Mutex<Layout>,
    /// The first conflict in `layout`, which is permanent. Attempts read it without locking.
    conflict: OnceLock<LayoutError>,
    drivers: Mutex<Vec<Arc<Notifier>>>,
}

impl SharedLayout {
    pub(super) fn subscribe(&self, drivers: &[Arc<Notifier>]) {
        self.drivers.lock().extend_from_slice(drivers);
    }

    pub(super) fn get(&self) -> Layout {
        *self.layout.lock()
    }

    /// Returns the conflict that has stopped the client, if any.
    pub(crate) fn conflict(&self) -> Option<LayoutError> {
        self.conflict.get().copied()
    }

    /// Replaces the layout, and wakes the drivers of all shards if it has changed.
    pub(super) fn update(&self, next: impl FnOnce(Layout) -> Layout) {
        let mut layout = self.layout.lock();
        let before = *layout;
        *layout = next(before);
        if let Layout::Conflict(conflict) = *layout {
            self.conflict.get_or_init(|| conflict);
        }
        if *layout != before {
            self.drivers.lock().iter().for_each(|driver| driver.notify());
        }
    }
}
