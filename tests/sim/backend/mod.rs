//! The Redis backend, grouped like `src/backend/redis`.

mod protocol;
mod link;
mod admission;
mod driver;
mod quorum;
mod records;
mod fleet;
mod outage_log;
mod node_outages;
