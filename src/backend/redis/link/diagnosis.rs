//! The checks of `doctor` on one server.

use std::time::Duration;

use super::{commands::Commands, lua::Lua, node::RedisNode};
use crate::{
    backend::redis::protocol::{FleetKeys, Inspection, Marker, acl, server_info::info_field},
    types::{Diagnosis, ErrorCode, NodeFailure},
};

/// Larger offsets make logs hard to correlate.
const MAX_CLOCK_OFFSET: Duration = Duration::from_secs(1);
const NO_EVICTION_COUNT: &str = "does not report evicted_keys, so the eviction of an unprotected lock goes \
    unnoticed and allows two holders: give every client the same ACL, and avoid raw keys";
const TIME_FORBIDDEN: &str = "forbids TIME in scripts, so waiters poll and locks are not protected from eviction: \
    ask the provider to allow it";

impl RedisNode {
    /// Diagnoses the server over a new connection.
    pub(super) async fn check(&self, keys: &FleetKeys) -> Result<Diagnosis, NodeFailure> {
        let (commands, link) = self.admin_connection().await?;

        let sent_ms = self.settings.clock.unix_ms();
        let info = commands.send("INFO", &[]).await?.to_text().unwrap_or_default();
        let server = Inspection::parse(&info, link.route.epoch());

        // Latency must not count as clock offset. The client's time is therefore the server's time,
        // clamped to the interval between the request and its reply.
        let received_ms = self.settings.clock.unix_ms();
        let client_unix_ms = server.unix_ms.unwrap_or(0).max(sent_ms).min(received_ms);

        let missing = commands.missing_permissions(&server, keys).await?;

        // The next two reads ignore errors, because a refused read is already reported as a missing
        // permission or in the node's state.
        let marker = commands.get(&keys.marker).await.ok().flatten();
        let marker = marker.as_deref().and_then(Marker::parse);

        // `commands` shares `self.mirroring`, and stores there whether the server uses a mirror.
        commands.detect_mirror().await.ok();
        let is_mirrored = self.mirroring.key().is_some();

        let mut found = Diagnosis {
            recorded_ttl: marker.map(|marker| Duration::from_millis(marker.quarantine_ms())),
            ..diagnosis(&info, &missing, client_unix_ms, is_mirrored)
        };
        if !found.missing_permissions.is_empty() {
            // Without `EVAL` or the keys, the other permissions cannot be checked.
            let lacking = found.missing_permissions.join(" ");
            found
                .problems
                .push(format!("the user lacks at least {lacking}: {}", acl::advice(keys, "")));
        }
        if let Some(why) = commands.write_refusal(&server, &info, keys).await? {
            found.problems.push(format!("{}: {why}", NodeFailure::UNWRITABLE));
        }
        // Checked last, because a proxy may close the connection at an unknown command.
        link.route.diagnose(&commands, &mut found).await;
        Ok(found)
    }
}

impl Commands {
    /// Returns the reply of `permissions.lua`, or the permission that the user lacks to run it.
    async fn missing_permissions(
        &self,
        server: &Inspection,
        keys: &FleetKeys,
    ) -> Result<String, NodeFailure> {
        let needs = if server.needs_mirror(keys) { "mirror" } else { "" };
        let script = [Lua::Permissions.source(), "1", keys.marker.as_str(), needs];
        match self.send("EVAL", &script).await {
            Ok(reply) => Ok(reply.to_text().unwrap_or_default()),
            Err(failure) if failure.is_forbidden_key() => Ok(format!("~{}*", keys.prefix.as_str())),
            Err(failure) if failure.error_code() == Some(ErrorCode::NoPerm) => {
                Ok("+eval".to_owned())
            }
            Err(failure) => Err(failure),
        }
    }
}

/// Derives a server's problems and warnings from its reply to `INFO`, and from `denied`, the
/// space-separated list that `permissions.lua` returns.
fn diagnosis(info: &str, denied: &str, client_unix_ms: u64, is_mirrored: bool) -> Diagnosis {
    let server = Inspection::parse(info, None);
    // A final `TIME` is not an ACL permission: the server forbids that command in scripts.
    let forbids_time = denied.ends_with("TIME");
    let missing = denied.trim_suffix("TIME").trim_end();
    let clock_offset = server.unix_ms.map(|ms| Duration::from_millis(ms.abs_diff(client_unix_ms)));

    let mut problems = Vec::new();
    if !server.is_master {
        problems.push("is a replica: use the address of its master, or if sentinels manage it, a rediss-sentinel:// URL (redis-sentinel:// without TLS)".to_owned());
    }
    if let Some(problem) = server.eviction_problem(is_mirrored) {
        problems.push(problem.to_owned());
    }
    if forbids_time {
        problems.push(TIME_FORBIDDEN.to_owned());
    }
    if let Some(offset) = clock_offset.filter(|offset| *offset > MAX_CLOCK_OFFSET) {
        problems
            .push(format!("its clock differs from this host's by {offset:.1?}: run NTP on both"));
    }

    let mut warnings = Vec::new();
    if server.may_evict && server.evicted.is_none() {
        warnings.push(NO_EVICTION_COUNT.to_owned());
    }

    let version = info_field(info, "valkey_version").or_else(|| info_field(info, "redis_version"));
    Diagnosis {
        version: version.map(str::to_owned),
        eviction_policy: server.eviction,
        append_only: info_field(info, "aof_enabled").map(|enabled| enabled == "1"),
        missing_permissions: missing.split_whitespace().map(str::to_owned).collect(),
        clock_offset,
        problems,
        warnings,
        ..Diagnosis::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_eviction_count_is_reported_unless_nothing_is_evicted() {
        let warns = |info| !diagnosis(info, "", 0, true).warnings.is_empty();
        assert_eq!(
            ["", "evicted_keys:0", "maxmemory_policy:noeviction"].map(warns),
            [true, false, false]
        );
    }

    #[test]
    fn each_problem_names_its_fix() {
        let healthy = "role:master\r\nmaxmemory_policy:noeviction\r\nserver_time_usec:0\r\n";
        assert!(diagnosis(healthy, "", 0, false).problems.is_empty());
        let broken = healthy.replace("master", "slave").replace("noeviction", "allkeys-lru");
        let problems = diagnosis(&broken, "", 3_000, true).problems.join("\n");
        for fix in ["its master", "maxmemory-policy", "3.0s"] {
            assert!(problems.contains(fix), "{problems}");
        }
    }
}
