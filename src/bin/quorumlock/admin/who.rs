//! `quorumlock who`: lists the holders of locks.

use quorumlock::{AcquireError, Holder, Locker, NodeState, OptionsError, RawKeyError};
use serde_json::{Value, json};

use crate::{
    args::Who,
    exit::End,
    output::{
        failure::{Failure, note},
        show::{held_by, lifetime, printable, show},
    },
    settings::servers::Fleet,
};

/// The library's limits on permits, the replicas that share partitions, and the length of a name.
const MAX_PERMITS: usize = 512;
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
        show(who.json, &rows, "", &["lock", "holder", "mode", "remaining_ms", "waiters", "age_ms"]);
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
        "mode": if holder.is_reader() { "shared" } else { "exclusive" },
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

/// Reads a lock and its permits. Enumerating their names needs no permission to scan.
pub(super) async fn holders(locker: &Locker, name: &str) -> Result<Vec<(String, Holder)>, Failure> {
    let permits = (1..=MAX_PERMITS).map(|slot| format!("{name}#{slot}"));
    let names =
        [name.to_owned()].into_iter().chain(permits.filter(|permit| permit.len() <= MAX_NAME_LEN));
    locker
        .holders_of(names)
        .await
        .map_err(|error| failure(&format!("determine the holder of {name:?}"), &error))
}

/// Describes the readers of a job's lock, if they are why `result` is a refusal. They never run the job.
pub(super) async fn blocking_readers<T>(
    locker: &Locker,
    lock: &str,
    result: &Result<T, AcquireError>,
) -> Option<String> {
    if !result.as_ref().is_err_and(AcquireError::is_contended) {
        return None;
    }
    let reader = locker.holder(lock).await.ok().flatten().filter(Holder::is_reader)?;
    Some(format!("its lock is {}", printable(&held_by(&reader))))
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
