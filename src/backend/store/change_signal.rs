//! Signals a change of any entry in a [`MemoryStore`](super::MemoryStore).
//!
//! The store's profile lets idle jobs and watchers stop polling. A wrapper can forward that profile
//! without forwarding `changed`, so the profile carries this signal too. The signal names no key,
//! because a wrapper can also rename keys.

use crate::runtime::{Mutex, watch};

/// Holds a sender only while there are subscribers, so that other writes stay cheap.
#[derive(Debug, Default)]
pub(crate) struct ChangeSignal(Mutex<Option<watch::Sender<()>>>);

impl ChangeSignal {
    /// Resolves at the first change after this call.
    pub(crate) fn next(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut receiver = self.0.lock().get_or_insert_default().subscribe();
        async move {
            receiver.changed().await.ok();
        }
    }

    pub(super) fn notify(&self) {
        *self.0.lock() = None;
    }
}
