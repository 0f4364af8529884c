//! Inspects a server and writes its marker.
//!
//! The marker's *floor* is a lower bound on the fencing tokens that the server issues after a quarantine.
//! The *mirror* is a hash from which a server restores evicted keys.

use std::time::Duration;

use super::{commands::Commands, subscription::Subscription};
use crate::{
    backend::redis::{
        protocol::{
            FleetKeys, Inspection, InspectionScope, Marker,
            acl::UNKNOWN_COMMAND,
            marker::waited,
            remaining_ttl,
            script::{self, Script},
        },
        safety::decode::{Response, mismatched_reply},
        wire::Value,
    },
    types::{Key, NodeFailure, fencing_token},
};

/// The commands that queues need. Without them, waiters fall back to polling.
const FOR_QUEUES: [&str; 4] = ["TIME", "ZADD", "ZPOPMIN", "ZREMRANGEBYLEX"];

impl Commands {
    /// Reads `INFO`. `epoch` is the failover epoch of a discovered master.
    pub(crate) async fn info(&self, epoch: Option<u64>) -> Result<Inspection, NodeFailure> {
        Ok(Inspection::parse(&self.info_text().await?, epoch))
    }

    /// Like [`info`](Self::info), but also checks whether the server accepts writes.
    pub(super) async fn health(
        &self,
        epoch: Option<u64>,
        keys: &FleetKeys,
    ) -> Result<Inspection, NodeFailure> {
        let info = self.info_text().await?;
        let server = Inspection::parse(&info, epoch);
        Ok(Inspection { write_refusal: self.write_refusal(&server, &info, keys).await?, ..server })
    }

    async fn info_text(&self) -> Result<String, NodeFailure> {
        let info = self.send("INFO", &[]).await?.to_text().ok_or_else(mismatched_reply)?;
        // Every field is optional, so this is what distinguishes the reply to another command.
        if info.ends_with('\n') || info.contains("run_id:") {
            Ok(info)
        } else {
            Err(mismatched_reply())
        }
    }

    /// Completes the `info` that [`health`](Self::health) returned: adds the commands that the ACL
    /// forbids, the marker, the mirror and the server's durability. Also loads the scripts if
    /// `scope` includes them, and subscribes to hand-off notifications on `channel`.
    ///
    /// `run_id` is the process that accepted the connection.
    pub(super) async fn inspect(
        &self,
        mut info: Inspection,
        run_id: &str,
        keys: &FleetKeys,
        scope: InspectionScope,
        subscription: &Subscription,
        channel: &str,
    ) -> Result<Inspection, NodeFailure> {
        if info.run_id != run_id {
            let cause = "the server's run_id has changed".to_owned();
            return Err(NodeFailure::Disconnected { cause });
        }
        if info.is_loading || info.is_cluster {
            // Neither a loading server nor a Cluster node that was addressed as a standalone server
            // can be admitted, so there is no need to read more.
            return Ok(info);
        }

        if info.unix_ms.is_none() {
            // Older servers do not report their time in `INFO`.
            info.unix_ms = self.time().await?;
        }

        // These three are independent, so they share their round trips.
        let load =
            async { if scope.scripts { self.load_lock_script(run_id).await } else { Ok(()) } };
        let refuses_writes = info.write_refusal.is_some();
        let subscribe = subscription.ensure(self, refuses_writes, &keys.marker, channel);
        let read = async {
            let forbidden = self.forbidden_commands(keys, run_id).await?;
            info.forbidden = needed_for_locks(forbidden, scope, run_id);
            if info.may_read() { self.inspect_metadata(&mut info, keys).await } else { Ok(()) }
        };

        // A failed subscription must close the connection, because its error reply goes to the
        // next command. All futures therefore run to completion, and the subscription's error
        // takes precedence.
        let (loaded, subscribed, read) = futures::join!(load, subscribe, read);
        subscribed.and(loaded).and(read)?;
        if !info.may_read() {
            // The ACL forbids `GET`, so the marker cannot be read.
            return Ok(info);
        }

        self.inspect_mirror(&mut info, keys).await?;

        // Only a standalone server, which has no failover epoch (`failover_epoch`), can be durable. A
        // promoted replica can lack recent writes regardless of its persistence settings.
        let is_standalone = info.failover_epoch.is_none();
        if scope.durability && is_standalone {
            // If `CONFIG GET` is refused, treat the node as not durable.
            let policy = self.send_optional("CONFIG GET", &["*append*"]).await?;
            info.is_durable = policy.is_some_and(|policy| is_durable(&policy));
        }
        Ok(info)
    }

    /// Reads the marker, the upper bound on tokens (`max`) and the elapsed quarantine into `info`.
    async fn inspect_metadata(
        &self,
        info: &mut Inspection,
        keys: &FleetKeys,
    ) -> Result<(), NodeFailure> {
        // The server runs these reads in order, and the marker must be last. If `max` was lost before
        // its read, the marker is then missing too, or is a new one whose floor replaces `max`.
        let (max, progress, marker) = futures::try_join!(
            self.get(&keys.max),
            self.quarantine_progress(&keys.waited),
            self.get(&keys.marker)
        )?;
        // `info.max` is `None` if the stored value is malformed.
        info.max = match max {
            Some(max) => fencing_token::number(&max),
            None => Some(0),
        };

        // The stored quarantine progress only counts for the same marker and server process.
        let parsed_marker = marker.as_deref().and_then(Marker::parse);
        if let (Some(progress), Some(parsed_marker)) = (progress, parsed_marker) {
            info.waited = waited::read(&progress, &parsed_marker.id, &info.run_id);
        }
        info.marker = marker;
        Ok(())
    }

    /// Returns the server's Unix time in milliseconds, or `None` if `TIME` is refused.
    async fn time(&self) -> Result<Option<u64>, NodeFailure> {
        let time = self.send_optional("TIME", &[]).await?;
        Ok(time.as_ref().and_then(unix_ms))
    }

    /// Reads the stored quarantine time. If the read is refused, this client only waits longer.
    async fn quarantine_progress(&self, key: &Key) -> Result<Option<String>, NodeFailure> {
        match self.get(key).await {
            Err(NodeFailure::Rejected { .. }) => Ok(None),
            result => result,
        }
    }

    /// Returns the commands of the lock script that the ACL denies.
    async fn forbidden_commands(
        &self,
        keys: &FleetKeys,
        run_id: &str,
    ) -> Result<Vec<String>, NodeFailure> {
        let args = [run_id, keys.marker.as_str()];
        let reply = match self.eval(Script::CheckAcl.text(), &keys.marker, &args).await {
            Err(failure) if failure.is_forbidden_key() => {
                return Ok(vec!["GET".into(), "SET".into()]);
            }
            reply => reply?,
        };

        let reply = reply.to_text().ok_or_else(mismatched_reply)?;
        let response = Response::read(&reply)
            .filter(|response| response.to == run_id && response.code == script::ACL_REPORT);
        let forbidden = response.ok_or_else(mismatched_reply)?.more;
        Ok(forbidden.split_whitespace().map(str::to_owned).collect())
    }

    /// Returns a key's value and remaining TTL.
    pub(super) async fn holder(self, key: Key) -> Result<Option<(String, Duration)>, NodeFailure> {
        self.detect_mirror().await?;
        if let Some(mirror) = self.mirroring.key() {
            return self.read_mirrored(mirror, &key).await;
        }

        // Read the TTL first, so that an owner is never reported with its successor's TTL.
        let args = [key.as_str()];
        let (left, lock_value) =
            futures::try_join!(self.send("PTTL", &args), self.send("GET", &args))?;
        Ok(lock_value.to_escaped_text().zip(left.as_integer().and_then(remaining_ttl)))
    }

    /// Writes `marker` by compare-and-set. Returns `false` if the stored marker is no longer the
    /// `observed` one.
    pub(super) async fn mark(
        self,
        keys: FleetKeys,
        observed: Option<String>,
        marker: Marker,
    ) -> Result<bool, NodeFailure> {
        let text = marker.to_string();
        let floor = marker.floor.to_string();
        let observed = observed.unwrap_or_default();
        let script = [Script::Mark.text(), "2", keys.marker.as_str(), keys.max.as_str()];

        // Markers are rarely written, so `EVAL` saves the round trips for loading the script.
        let reply = self.send("EVAL", &[&script[..], &[&observed, &text, &floor]].concat()).await?;
        let reply = reply.to_text().ok_or_else(mismatched_reply)?;

        // The script echoes the marker's ID. A reply without it belongs to another request.
        let response = Response::read(&reply).filter(|response| response.to == marker.id);
        match response.map(|response| response.code) {
            Some(script::DONE) => Ok(true),
            // The stored marker differs from `observed`.
            Some(script::MISSING) => Ok(false),
            _ => Err(mismatched_reply()),
        }
    }
}

/// Returns the `forbidden` commands that locks need. Those for queues only cause a warning, which is logged
/// when the scripts are loaded, rather than at every inspection.
fn needed_for_locks(forbidden: Vec<String>, scope: InspectionScope, run_id: &str) -> Vec<String> {
    let (for_queues, needed): (Vec<_>, Vec<_>) = forbidden
        .into_iter()
        .partition(|command| FOR_QUEUES.contains(&command.trim_start_matches(UNKNOWN_COMMAND)));
    if scope.scripts && !for_queues.is_empty() {
        let why = "the user lacks ACL permissions for queues, or the server lacks the commands marked with ?; waiters will poll and may be served out of order";
        tracing::warn!(%run_id, forbidden = for_queues.join(", "), "{why}");
    }
    needed
}

/// Converts the reply to `TIME`.
fn unix_ms(time: &Value) -> Option<u64> {
    let [seconds, micros] = time.as_list()? else { return None };
    let ms = seconds.as_integer()?.saturating_mul(1_000);
    ms.saturating_add(micros.as_integer()? / 1_000).try_into().ok()
}

/// Returns whether a `CONFIG GET` reply shows that every write is synced to disk.
fn is_durable(policy: &Value) -> bool {
    let policy = policy.to_fields().unwrap_or_default();
    let is = |name: &str, expected: &str| policy.get(name).is_some_and(|value| value == expected);
    // With `no-appendfsync-on-rewrite yes`, nothing is synced during a snapshot or rewrite.
    is("appendonly", "yes") && is("appendfsync", "always") && is("no-appendfsync-on-rewrite", "no")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_append_only_file_that_is_always_synced_is_durable() {
        let reply = |only: &str, sync: &str, pauses: &str| {
            let words =
                ["appendonly", only, "appendfsync", sync, "no-appendfsync-on-rewrite", pauses];
            Value::List(words.map(|word| word.to_owned().into()).into())
        };
        assert!(is_durable(&reply("yes", "always", "no")));
        assert!(!is_durable(&reply("no", "always", "no")));
        assert!(!is_durable(&reply("yes", "everysec", "no")));
        assert!(!is_durable(&reply("yes", "always", "yes")));
        assert!(!is_durable(&Value::Nil));
    }
}
