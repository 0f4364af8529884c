//! When a node may vote: bootstrap, quarantine and the detection of data loss.

mod first_lock;
mod quarantine;
#[cfg(target_os = "linux")]
mod wall_clock;
