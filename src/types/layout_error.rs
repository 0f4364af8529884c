//! The error for a Cluster URL whose `shards` parameter differs from that of other clients.

/// The key prefix is in use with another number of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this key prefix is in use {}, but this client is configured {}; use the same URL in every program. \
     To start or stop sharding or to change the count, move all programs to a new key_prefix, as in \
     \"Changing backends\" in docs/migration.md",
    describe(*.stored),
    describe(*.configured)
)]
#[non_exhaustive]
pub struct LayoutError {
    /// The number of shards on the servers, or `None` if their clients are not sharded.
    pub stored: Option<usize>,
    /// This client's `shards` parameter.
    pub configured: Option<usize>,
}

fn describe(shards: Option<usize>) -> String {
    shards.map_or("without shards".to_owned(), |count| format!("with shards={count}"))
}
