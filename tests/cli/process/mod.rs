//! The process that runs under a lock.

mod supervision;
#[cfg(target_os = "linux")]
mod terminal;
#[cfg(target_os = "linux")]
mod wrapping;
