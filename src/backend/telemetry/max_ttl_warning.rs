//! Warns that the programs on the same servers disagree on `max_ttl`.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// Logs at most one warning per client.
///
/// A client with the smaller value keeps running, because a refusal would let one stray program stop all others.
#[derive(Debug, Default)]
pub(in crate::backend) struct MaxTtlWarning {
    is_logged: AtomicBool,
}

impl MaxTtlWarning {
    /// Compares the TTL that the servers have `recorded` with the one that this client records.
    pub(in crate::backend) fn check(&self, recorded: Duration, own: Duration) {
        if recorded > own && !self.is_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "another program has recorded a max_ttl of {recorded:?}, which exceeds this program's; set the \
                 same max_ttl in every program, or a data loss can allow two holders. To clear a record \
                 above 10 s that no program needs, see `quorumlock fleet admit --help`; on MySQL, it expires after a day"
            );
        }
    }
}
