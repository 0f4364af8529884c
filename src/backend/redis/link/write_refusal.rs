//! Detects a server that refuses writes, without writing.
//!
//! `INFO` alone cannot decide this. A server at its memory limit may be able to evict, and a failed snapshot only stops
//! writes with `stop-writes-on-bgsave-error`. If `INFO` shows a possible cause, the client therefore sends `SET XX` for
//! a key that never exists. The server checks it like an acquisition's `SET`, but stores and replicates nothing.
//! A Cluster node redirects it while the slot is migrating, when it also refuses to create keys.

use super::{commands::Commands, lua::Lua};
use crate::{
    backend::redis::{
        protocol::{FleetKeys, Inspection, server_info::info_field},
        wire::failure::is_transient,
    },
    types::{Key, NodeFailure, redis_error::is_migration},
};

const OUT_OF_MEMORY: &str = "OOM command not allowed";
const MIGRATING: &str = "the slot of the locks is migrating; finish or abort the migration";

/// The text of each error reply, and its explanation.
const REFUSALS: [(&str, &str); 3] = [
    (OUT_OF_MEMORY, "it is out of memory (OOM); free memory or raise maxmemory"),
    (
        "MISCONF ",
        "it cannot save its snapshot or append-only file (MISCONF); fix the disk error in its log",
    ),
    (
        "NOREPLICAS ",
        "it has too few replicas (NOREPLICAS); restore them or lower min-replicas-to-write",
    ),
];

/// Explains the failure if it shows that the server currently refuses writes.
pub(crate) fn explain(failure: &NodeFailure) -> Option<&'static str> {
    let NodeFailure::Rejected { message } = failure else { return None };
    // Redis before 7.0 prefixes the errors of a script.
    for (text, why) in REFUSALS {
        if message.contains(text) {
            return Some(why);
        }
    }
    is_migration(message).then_some(MIGRATING)
}

pub(super) fn is_out_of_memory(failure: &NodeFailure) -> bool {
    matches!(failure, NodeFailure::Rejected { message } if message.contains(OUT_OF_MEMORY))
}

/// Returns a key of the fleet that never exists.
fn unused_key(keys: &FleetKeys) -> Key {
    Key::new(&format!("{}:probe", keys.marker.as_str()))
}

/// Whether an `INFO` reply leaves a refusal possible. Hosted services omit fields, which rules out nothing.
fn may_refuse(info: &str) -> bool {
    let is = |name, value| info_field(info, name) == Some(value);
    let is_unlimited = is("maxmemory", "0");
    let can_persist = is("rdb_last_bgsave_status", "ok") && is("aof_last_write_status", "ok");
    let needs_replicas = info_field(info, "min_slaves_good_slaves").is_some();
    !is_unlimited || !can_persist || needs_replicas || is("cluster_enabled", "1")
}

impl Commands {
    /// Returns why the server refuses writes, if it does. `server` was parsed from `info`, its reply to `INFO`.
    pub(super) async fn write_refusal(
        &self,
        server: &Inspection,
        info: &str,
        keys: &FleetKeys,
    ) -> Result<Option<&'static str>, NodeFailure> {
        let is_usable = server.is_master && !server.is_loading && !server.is_cluster;
        if !is_usable || !may_refuse(info) || self.forbidden.has("SET") {
            return Ok(None);
        }

        match self.eval(Lua::ProbeWrite.source(), &unused_key(keys), &[]).await {
            Ok(_) => Ok(None),
            Err(ref failure @ NodeFailure::Rejected { ref message }) => {
                let why = explain(failure);
                if why.is_none() && !is_transient(message) {
                    // Each retry without the permission would be written to the ACL log.
                    self.forbidden.insert("SET");
                }
                Ok(why)
            }
            Err(failure) => Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_without_any_possible_cause_is_not_probed() {
        let healthy = "maxmemory:0\r\nrdb_last_bgsave_status:ok\r\naof_last_write_status:ok\r\n";
        assert!(!may_refuse(healthy));
        for info in [
            healthy.replace("maxmemory:0", "maxmemory:1"),
            healthy.replace("bgsave_status:ok", "bgsave_status:err"),
            healthy.replace("write_status:ok", "write_status:err"),
            format!("{healthy}min_slaves_good_slaves:0\r\n"),
            format!("{healthy}cluster_enabled:1\r\n"),
            String::new(),
        ] {
            assert!(may_refuse(&info), "{info}");
        }
    }
}
