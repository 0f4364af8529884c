//! The scripts and the data that they store.

mod conformance;
#[cfg(feature = "sim")]
pub(super) mod differential;
mod migration;
mod mirror;
mod format_1;
mod raw_keys;
mod uncontended;
