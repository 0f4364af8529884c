//! The built-in deployments. Each schedule starts its own servers.

mod redis;
mod replicated;
mod failover;
mod etcd;
mod postgres;
mod mysql;
mod sqlite;

use quorumlock::conformance::chaos::{Deployment, Plan, Setting, workload::Role};

/// Running servers, which stop when they are dropped.
pub(crate) trait Servers: Deployment {
    /// Returns the URLs for a new client.
    fn urls(&self, role: &Role) -> String;
}

#[derive(Clone, Copy)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// The settings that a seed can draw besides the default.
    pub(crate) settings: &'static [Setting],
    pub(crate) start: fn(&Plan) -> Box<dyn Servers>,
}

/// Whether a client of the previous release takes part, to which some faults can give a second holder.
fn has_released_client() -> bool {
    std::env::var_os("CHAOS_RELEASED").is_some()
}

pub(crate) fn all() -> Vec<Kind> {
    [
        redis::KINDS,
        redis::in_docker().as_slice(),
        failover::KINDS,
        etcd::KINDS,
        postgres::KINDS,
        &[mysql::kind()],
        sqlite::KINDS,
        &[failover::SHARDED, replicated::KIND],
    ]
    .concat()
}
