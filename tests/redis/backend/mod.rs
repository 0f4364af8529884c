//! The Redis backend, grouped like `src/backend/redis`.

mod protocol;
mod transport;
mod admission;
mod driver;
mod quorum;
#[cfg(feature = "metrics")]
mod telemetry;
