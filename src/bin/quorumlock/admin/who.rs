//! `quorumlock who`: lists the holders of locks.

use quorumlock::{AcquireError, Holder, Locker, NodeState, OptionsError, RawKeyError};
use serde_json::{Value, json};

use crate::{
    args::Who,
    exit::End,
    output::{
        failure::{Failure, note},
        show::{lifetime, printable, show},
    },
    settings::servers::Fleet,
};

/// The library's limits on permits, readers, the replicas that share partitions, and the length of a name.
const MAX_PERMITS: usize = 512;
const MAX_READERS: usize = 64;
const MAX_MEMBERS: usize = 64;
const MAX_NAME_LEN: usize = 1024;

/// Prints the holders of the matching locks. Like `grep`, exits with 1 if there is no match.
pub(crate) async fn who(fleet: &Fleet, who: Who) -> Result<End, Failure> {
    let mut locker = fleet.connect().await?;
    let held = if let Some(name) = &who.name {
        locker = locker.for_lock(name);
        holders(&locker, name).await?
    } else {
        let listed = locker.holders_with_prefix(&who.prefix.unwrap_or_default()).await;
        listed.map_err(|error| failure("list the locks", &error))?
    };

    let is_empty = held.is_empty();
    if is_empty && !who.json {
        note("no matching lock is held");
    } else {
        let rows = held.iter().map(|(name, holder)| row(name, holder, who.json)).collect();
        show(who.json, &rows, "", &["lock", "holder", "remaining_ms", "waiters", "age_ms"]);
    }

    if is_empty {
        if let Some(name) = &who.name {
            hint_at_partitions(&locker, name).await;
        }
        warn_of_reclaims(&locker);
    }
    Ok(End::Exited(u8::from(is_empty)))
}

fn row(name: &str, holder: &Holder, as_json: bool) -> Value {
    json!({
        "lock": name,
        "holder": if as_json { holder.identity() } else { identity(holder) },
        "remaining_ms": lifetime(holder.remaining(), as_json),
        "waiters": holder.waiters(),
        "age_ms": holder.requested_ago().map(|age| lifetime(age, as_json)),
    })
}

/// The locks of partitions have too many names to enumerate, but each of their replicas holds a member lock.
pub(super) async fn hint_at_partitions(locker: &Locker, name: &str) {
    let members = (1..=MAX_MEMBERS).map(|slot| format!("{name}#member-{slot}"));
    if locker.holders_of(members).await.is_ok_and(|held| !held.is_empty()) {
        let quoted = name.replace('\'', r"'\''");
        note(&format!("{name} has partitions; to select their locks, pass --prefix '{quoted}#'"));
    }
}

/// A quarantined node may have lost the key of a holder that is still running.
pub(super) fn warn_of_reclaims(locker: &Locker) {
    let mut nodes = locker.nodes().into_iter();
    if let Some(status) = nodes.find(|node| matches!(node.state, NodeState::Quarantined { .. })) {
        note(&printable(&format!(
            "{} is quarantined, so a holder may still reclaim its lock; repeat this command after the quarantine",
            status.node
        )));
    }
}

fn identity(holder: &Holder) -> &str {
    if holder.identity().is_empty() { "(unknown)" } else { holder.identity() }
}

/// Reads a lock and its permits, writer and readers. Enumerating their names needs no permission to scan.
pub(super) async fn holders(locker: &Locker, name: &str) -> Result<Vec<(String, Holder)>, Failure> {
    let permits = (1..=MAX_PERMITS).map(|slot| format!("{name}#{slot}"));
    let readers = (1..=MAX_READERS).map(|slot| format!("{name}#read#{slot}"));
    let parts = permits.chain([format!("{name}#write")]).chain(readers);
    let names =
        [name.to_owned()].into_iter().chain(parts.filter(|part| part.len() <= MAX_NAME_LEN));
    locker
        .holders_of(names)
        .await
        .map_err(|error| failure(&format!("determine the holder of {name:?}"), &error))
}

/// Describes a failed administrative request.
pub(crate) fn failure(action: &str, error: &AcquireError) -> Failure {
    let (end, why) = match (error, error.nodes()) {
        (AcquireError::Options(OptionsError::RawKey(RawKeyError::FilterRequired)), _) => (
            End::Usage,
            "with raw_lock_keys, locks cannot be distinguished from other keys; pass a lock name or --prefix".to_owned(),
        ),
        (AcquireError::Options(error), _) => (End::Usage, error.to_string()),
        (_, Some(nodes)) => (End::NoQuorum, format!("cannot {action}: the request failed on too many nodes [{nodes}]")),
        (_, None) => (End::NoQuorum, format!("cannot {action}: {error}")),
    };
    Failure::new(end, &printable(&why))
}
