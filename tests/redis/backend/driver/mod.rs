//! The node driver: requests, timeouts and reconnection.

mod batching;
mod neighbours;
mod pending_releases;
mod reads;
mod reclaim;
mod reconnect;
mod unwritable;
