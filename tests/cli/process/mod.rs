//! The process that runs under a lock.

mod supervision;
mod single_child;
#[cfg(target_os = "linux")]
mod terminal;
#[cfg(target_os = "linux")]
mod wrapping;
#[cfg(target_os = "linux")]
mod hidden;
