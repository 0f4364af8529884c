//! The node driver: requests, timeouts and reconnection.

mod confirmation;
mod failing_servers;
mod idle;
mod in_flight;
mod latency;
mod pending_releases;
mod reads;
mod reclaim;
mod reconnection;
mod release_backlog;
mod slow_nodes;
