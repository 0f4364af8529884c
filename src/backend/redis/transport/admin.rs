//! Administrative operations on a real server. They have their own connections, so a long scan cannot
//! delay a renewal.
//!
//! The *marker* is the key that records a server's admission to voting. The *mirror* is a hash from
//! which a server restores evicted keys.

use std::{collections::HashMap, sync::LazyLock, time::Duration};

use fred::types::Value;
use futures::{
    future::BoxFuture,
    stream::{BoxStream, try_unfold},
};
use tokio::time::timeout;

use super::{
    RedisNode,
    commands::Commands,
    connection::RedisLink,
    recent::Shared,
    reply::{ANNOUNCED_ADDRESS, CLOSED_IN_HANDSHAKE},
};
use crate::{
    backend::{
        interface::Pending,
        redis::{
            protocol::{
                FleetKeys, Inspection, Marker, Node, acl,
                admin::{Admin, Page, StoredLock},
                mirror::{MIRROR_PERMISSIONS, mirror_cursor, next_cursor},
                remaining_ttl,
                script::assemble,
                server_info::info_field,
            },
            safety::decode::mismatched_reply,
        },
    },
    runtime::Clock,
    types::{Diagnosis, ErrorCode, Key, NodeFailure},
};

/// The timeout for each command and for connecting. It exceeds the timeout of a discovery query, so
/// that the more specific discovery error is reported.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Larger offsets make logs hard to correlate.
const MAX_CLOCK_OFFSET: Duration = Duration::from_secs(1);
/// The number of locks per script call, which blocks the server while it runs.
const READ_BATCH: usize = 250;
const NO_EVICTION_COUNT: &str = "does not report evicted_keys, so the eviction of an unprotected lock goes \
    unnoticed and allows two holders: give every client the same version and ACL, and avoid raw keys";
const BYPASSES_SENTINELS: &str = "sentinels monitor this server, but its URL bypasses them, so a failover can give a \
    lock two holders: stop all clients, and switch them to one rediss-sentinel://host:26379/mymaster URL \
    (redis-sentinel:// without TLS)";
const TIME_FORBIDDEN: &str = "forbids TIME in scripts, so waiters poll and locks are not protected from eviction: \
    ask the provider to allow it";

pub(crate) static READ_LOCKS: LazyLock<String> =
    LazyLock::new(|| assemble(include_str!("lua/read_locks.lua")));
pub(crate) static REVOKE: LazyLock<String> =
    LazyLock::new(|| assemble(include_str!("lua/revoke.lua")));
pub(crate) const WAKE: &str = include_str!("lua/wake.lua");

impl RedisNode {
    /// The connection closes when the link is dropped.
    async fn admin_connection(&self) -> Result<(Commands, RedisLink), NodeFailure> {
        let mut connected = timeout(TIMEOUT, self.connect(&[])).await;
        if connected.is_err() && self.connector.resolver.is_slow() {
            // This attempt takes over the lookup, and has the longer connect timeout.
            connected = Ok(self.connect(&[]).await);
        }
        let link = connected.map_err(|_| self.attempt_timed_out(TIMEOUT))??;
        Ok((link.commands(TIMEOUT), link))
    }

    /// Returns a connection that knows whether keys are mirrored.
    async fn key_connection(&self) -> Result<(Commands, RedisLink), NodeFailure> {
        let (commands, link) = self.admin_connection().await?;
        commands.detect_mirror().await?;
        Ok((commands, link))
    }

    async fn open_shared<'a>(&self, connection: &'a Shared) -> Result<&'a Commands, NodeFailure> {
        match connection.get_or_open(self.key_connection()).await {
            Ok((commands, _link)) => Ok(commands),
            Err(failure) => Err(failure.clone()),
        }
    }

    /// Diagnoses the server over a new connection. The caller fills in the address.
    async fn check(&self, keys: &FleetKeys) -> Result<Diagnosis, NodeFailure> {
        let (commands, link) = self.admin_connection().await?;

        let sent_ms = Clock::System.unix_ms();
        let info = commands.send("INFO", &[]).await?.into_string().unwrap_or_default();
        let master = link.route.master();
        let server = Inspection::parse(&info, master.map(|master| master.epoch));

        // Latency must not count as clock offset. The client's time is therefore the server's time,
        // clamped to the interval between the request and its reply.
        let received_ms = Clock::System.unix_ms();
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
            master: master.map(|master| master.address.to_string()),
            recorded_ttl: marker.map(|marker| Duration::from_millis(marker.quarantine_ms())),
            down_after: self.discovery.as_ref().and_then(|discovery| discovery.down_after()),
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
        if self.connector.servers().is_clustered() {
            found.cluster_node_timeout = commands.cluster_node_timeout().await;
        }
        // Checked last, because a proxy may close the connection at an unknown command.
        if self.discovery.is_none() && commands.has_sentinels().await {
            found.warnings.push(BYPASSES_SENTINELS.to_owned());
        }
        Ok(found)
    }
}

impl Commands {
    /// Whether sentinels monitor the server. The permission is optional, so a refusal counts as no.
    async fn has_sentinels(&self) -> bool {
        let reply = self.send("PUBSUB", &["NUMSUB", "__sentinel__:hello"]).await;
        let counts = reply.ok().and_then(|reply| reply.convert::<(String, u64)>().ok());
        counts.is_some_and(|(_channel, subscribers)| subscribers > 0)
    }

    /// Reads `cluster-node-timeout`. Hosted services and the documented ACL refuse that.
    async fn cluster_node_timeout(&self) -> Option<Duration> {
        let reply = self.send("CONFIG", &["GET", "cluster-node-timeout"]).await.ok()?;
        let settings = reply.convert::<HashMap<String, u64>>().ok()?;
        settings.into_values().next().map(Duration::from_millis)
    }

    /// Returns the reply of `permissions.lua`, or the permission that the user lacks to run it.
    async fn missing_permissions(
        &self,
        server: &Inspection,
        keys: &FleetKeys,
    ) -> Result<String, NodeFailure> {
        let needs = if server.needs_mirror(keys) { "mirror" } else { "" };
        let script = [include_str!("lua/permissions.lua"), "1", keys.marker.as_str(), needs];
        match self.send("EVAL", &script).await {
            Ok(reply) => Ok(reply.into_string().unwrap_or_default()),
            Err(failure) if failure.is_forbidden_key() => Ok(format!("~{}*", keys.prefix.as_str())),
            Err(failure) if failure.error_code() == Some(ErrorCode::NoPerm) => {
                Ok("+eval".to_owned())
            }
            Err(failure) => Err(failure),
        }
    }

    /// Reads the page at `cursor`, from the keyspace or from the mirror.
    async fn scan_page(&self, prefix: &Key, cursor: &str) -> Result<Page, NodeFailure> {
        let (next, keys) = if let Some(cursor) = mirror_cursor(cursor) {
            self.scan_mirror(cursor, prefix).await?
        } else {
            // This matches a superset, which is filtered below.
            let pattern = prefix.as_str().replace(['*', '[', ']', '\\'], "?") + "*";
            let page = self.send("SCAN", &[cursor, "MATCH", &pattern, "COUNT", "1000"]).await?;
            page.convert().map_err(|_| mismatched_reply())?
        };

        let names = keys
            .iter()
            .filter_map(Value::as_str)
            .filter_map(|key| key.strip_prefix(prefix.as_str()).map(str::to_owned))
            .collect();
        let is_mirrored = self.mirroring.key().is_some();
        Ok(Page { names, next: next_cursor(cursor, &next, is_mirrored) })
    }
}

impl Admin for RedisNode {
    fn set_keys(&self, keys: &FleetKeys) {
        self.mirroring.set_keys(keys);
    }

    fn disconnect(&self) {
        self.recent.close();
        if let Some(discovery) = &self.discovery {
            discovery.disconnect();
        }
    }

    fn read_locks<'a>(
        &'a self,
        keys: &'a [[Key; 2]],
    ) -> Pending<'a, Vec<Option<StoredLock>>, NodeFailure> {
        Box::pin(async move {
            let (commands, _link) = self.key_connection().await?;
            let mut locks = Vec::with_capacity(keys.len());
            for batch in keys.chunks(READ_BATCH) {
                let all = batch.as_flattened().iter().chain(self.mirroring.key());
                let count = all.clone().count().to_string();
                let args: Vec<_> =
                    [READ_LOCKS.as_str(), &count].into_iter().chain(all.map(Key::as_str)).collect();

                let reply = commands.send("EVAL", &args).await?;
                let lines = reply.as_bytes().ok_or_else(mismatched_reply)?;
                locks.extend(String::from_utf8_lossy(lines).split('\n').map(parse_lock));
            }
            if locks.len() == keys.len() { Ok(locks) } else { Err(mismatched_reply()) }
        })
    }

    fn pages<'a>(
        &'a self,
        prefix: &'a Key,
        cursor: String,
    ) -> BoxStream<'a, Result<Page, NodeFailure>> {
        // The state is the connection, which the first page opens, and the cursor of the next page.
        Box::pin(try_unfold((None, Some(cursor)), move |(connection, cursor)| async move {
            let Some(cursor) = cursor else { return Ok(None) };
            let (commands, link) = match connection {
                Some(connection) => connection,
                None => self.key_connection().await?,
            };

            let page = commands.scan_page(prefix, &cursor).await?;
            let state = (Some((commands, link)), page.next.clone());
            Ok(Some((page, state)))
        }))
    }

    /// Deletes `key` unless it differs from `expected`, and then wakes the first waiter in `queue`.
    /// Returns whether the key was deleted.
    ///
    /// A server that can evict restores missing keys from a hash, the mirror, so the key is deleted
    /// there too.
    fn delete<'a>(
        &'a self,
        key: &'a Key,
        expected: Option<&'a str>,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(async move {
            let connection = self.recent.get();
            let commands = self.open_shared(&connection).await?;
            if self.mirroring.is_denied() {
                let message = format!(
                    "NOPERM the mirror would restore the key; deleting it requires {MIRROR_PERMISSIONS}"
                );
                return Err(NodeFailure::Rejected { message });
            }

            let deleted = if let Some(mirror) = self.mirroring.key() {
                let args: Vec<_> = ["delete"].into_iter().chain(expected).collect();
                commands.on_mirror(&[mirror, key], &args).await?
            } else if let Some(value) = expected {
                commands.eval(include_str!("lua/delete.lua"), key, &[value]).await?
            } else {
                commands.send("DEL", &[key.as_str()]).await?
            };
            Ok(deleted.as_i64() == Some(1))
        })
    }

    fn wake<'a>(&'a self, queue: &'a Key) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let connection = self.recent.get();
            // After a failure, the waiter finds the lock free at its next poll.
            if let Ok(commands) = self.open_shared(&connection).await {
                commands.eval(WAKE, queue, &[]).await.ok();
            }
        })
    }

    fn revoke<'a>(
        &'a self,
        key: &'a Key,
        expected: &'a str,
        revoked: &'a str,
    ) -> Pending<'a, bool, NodeFailure> {
        Box::pin(async move {
            let connection = self.recent.get();
            let commands = self.open_shared(&connection).await?;
            if self.mirroring.is_denied() {
                let message = format!(
                    "NOPERM the revoked lock could be evicted; protecting it requires {MIRROR_PERMISSIONS}"
                );
                return Err(NodeFailure::Rejected { message });
            }

            let keys: Vec<_> = [key].into_iter().chain(self.mirroring.key()).collect();
            let reply = commands.eval_on(&REVOKE, &keys, &[expected, revoked]).await?;
            Ok(reply.as_i64() == Some(1))
        })
    }

    fn diagnose<'a>(&'a self, keys: &'a FleetKeys) -> BoxFuture<'a, Diagnosis> {
        Box::pin(async move {
            let seeds: Vec<String> =
                self.connector.servers().hosts().iter().map(ToString::to_string).collect();
            let address =
                if self.discovery.is_some() { seeds.join(" ") } else { self.name.to_string() };

            match self.check(keys).await {
                Ok(diagnosis) => Diagnosis { address, ..diagnosis },
                // A closed handshake has its own advice.
                Err(NodeFailure::Unreachable { cause })
                    if !cause.starts_with(CLOSED_IN_HANDSHAKE) =>
                {
                    let master = self.unreached_master.lock().as_ref().map(ToString::to_string);
                    let mut found = Diagnosis { master, ..Diagnosis::unreachable(address, &cause) };
                    // The seeds have answered, and the cause has its own remedy.
                    if cause.contains(ANNOUNCED_ADDRESS) {
                        found.problems = vec![format!("its master cannot be reached: {cause}")];
                    }
                    found
                }
                Err(failure) => Diagnosis {
                    address,
                    problems: vec![failure.to_string()],
                    ..Diagnosis::default()
                },
            }
        })
    }
}

/// Parses a line from `read_locks.lua`.
pub(crate) fn parse_lock(line: &str) -> Option<StoredLock> {
    let mut fields = line.splitn(3, ' ');
    Some(StoredLock {
        remaining: remaining_ttl(fields.next()?.parse().ok()?)?,
        waiters: fields.next()?.parse().ok(),
        value: fields.next().map(str::to_owned),
    })
}

/// Derives a server's problems and warnings from its reply to `INFO`, and from `denied`, the
/// space-separated list that `permissions.lua` returns.
fn diagnosis(info: &str, denied: &str, client_unix_ms: u64, is_mirrored: bool) -> Diagnosis {
    let server = Inspection::parse(info, None);
    // A final `TIME` is not an ACL permission: the server forbids that command in scripts.
    let forbids_time = denied.ends_with("TIME");
    let missing = denied.strip_suffix("TIME").unwrap_or(denied).trim_end();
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
