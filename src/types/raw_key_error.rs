//! The errors that are specific to raw lock keys.

/// A call that is not possible with [`raw_lock_keys`](crate::LockerBuilder::raw_lock_keys).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RawKeyError {
    /// The name is a key that the library uses for its metadata.
    #[error(
        "the raw lock key {name:?} collides with quorumlock's metadata; choose another name, or another key_prefix in every program"
    )]
    Reserved {
        /// The lock name.
        name: String,
    },
    /// The name is not in the hash slot of the metadata, so a script cannot access both.
    #[error(
        "the raw lock key {name:?} is not in the Cluster hash slot of the key prefix {prefix:?}; \
         give key_prefix the same hash tag as the lock names"
    )]
    OtherSlot {
        /// The lock name.
        name: String,
        /// The key prefix, including its hash tag.
        prefix: String,
    },
    /// Listing all locks would list every key in the database.
    #[error(
        "raw lock keys cannot be distinguished from application keys; specify a lock name or a name prefix"
    )]
    FilterRequired,
    /// The key belongs to another lock library or to the application.
    #[error(
        "the key {name:?} was not written by quorumlock; release it with the client that set it"
    )]
    ForeignValue {
        /// The lock name.
        name: String,
    },
}
