//! When a node may vote: quarantine and the detection of data loss.

mod data_loss;
mod first_lock;
mod quarantine;
#[cfg(target_os = "linux")]
mod wall_clock;
