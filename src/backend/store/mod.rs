//! Locks in memory, on SQLite and MySQL, and on any store with compare-and-swap.
//!
#![doc = include_str!("writing.md")]

mod entry;
mod error;
mod change_signal;
mod profile;
pub(crate) mod key;
mod contract;
mod memory;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod row;
#[cfg(any(feature = "mysql", feature = "sqlite"))]
mod attempts;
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
