//! The list of the schedules that a client is running.

use std::{collections::BTreeMap, mem::DropGuard, sync::Arc};

use tokio_util::sync::CancellationToken;

use crate::runtime::Mutex;

/// A client's schedulers, by the name of their job.
#[derive(Default)]
pub(in crate::client) struct Schedulers(Mutex<BTreeMap<String, Vec<Entry>>>);

#[derive(Clone)]
pub(in crate::client) struct Entry {
    /// The schedule's identity.
    pub(in crate::client) text: String,
    /// Returns the schedule's first time after a time, in Unix milliseconds.
    pub(in crate::client) after: Arc<dyn Fn(u64) -> Option<u64> + Send + Sync>,
    /// Cancelled once the scheduler drains or ends.
    pub(in crate::client) stopping: CancellationToken,
}

impl Schedulers {
    /// Lists a scheduler until the guard is dropped. Also returns the earlier ones of the same name.
    pub(in crate::client) fn add(
        self: &Arc<Self>,
        name: &str,
        entry: Entry,
    ) -> (impl Sized + use<>, Vec<Entry>) {
        let listing = (Arc::clone(self), name.to_owned(), entry.stopping.clone());
        let listed = DropGuard::new(listing, |(schedulers, name, stopping)| {
            stopping.cancel();
            schedulers.remove_stopped(&name);
        });

        let mut schedulers = self.0.lock();
        let named = schedulers.entry(name.to_owned()).or_default();
        let earlier = named.clone();
        named.push(entry);
        (listed, earlier)
    }

    fn remove_stopped(&self, name: &str) {
        let mut schedulers = self.0.lock();
        let Some(named) = schedulers.get_mut(name) else { return };
        named.retain(|entry| !entry.stopping.is_cancelled());
        if named.is_empty() {
            schedulers.remove(name);
        }
    }
}
