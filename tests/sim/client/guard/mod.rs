//! The tokens of guards, and the ways in which a guard ends.

mod background_release;
mod cancellation;
mod dropping;
#[cfg(feature = "metrics")]
mod losses;
mod loss_warnings;
mod spans;
