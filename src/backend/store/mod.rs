//! The [`Store`] trait for storage with compare-and-swap, and the stores for memory, SQLite and MySQL.
//!
#![doc = include_str!("writing.md")]

// A store only keeps versioned entries. The lock protocol on top of it is in `generic`.
mod entry;
mod error;
mod change_signal;
pub(crate) mod profile;
pub(crate) mod key;
mod contract;
mod memory;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod row;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod demand;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod private;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod connections;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod pool;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
#[cfg(feature = "mysql")]
pub(crate) mod mysql;

#[cfg(feature = "mysql")]
#[cfg_attr(docsrs, doc(cfg(feature = "mysql")))]
pub use self::mysql::MySqlStore;
#[cfg(feature = "sqlite")]
#[cfg_attr(docsrs, doc(cfg(feature = "sqlite")))]
pub use self::sqlite::SqliteStore;
pub use self::{
    contract::Store,
    entry::{Entry, Kind, Stored},
    error::{Result, StoreError},
    key::lock_name,
    memory::MemoryStore,
    profile::{Health, Locality, Probe, Profile},
};
