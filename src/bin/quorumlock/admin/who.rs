//! `quorumlock who` and `quorumlock free`: list holders and force a release.

use std::io::{self, IsTerminal, Write};

use quorumlock::{AcquireError, Holder, Locker, NodeOutcome, NodeState, OptionsError, RawKeyError};
use serde_json::{Value, json};

use crate::{
    args::{Free, Who},
    exit::End,
    output::{
        failure::{Failure, note},
        show::{holder_name, lifetime, printable, show, write},
    },
    settings::servers::Fleet,
};

/// The library's limits on permits, readers and the length of a name.
const MAX_PERMITS: usize = 512;
const MAX_READERS: usize = 64;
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

/// A quarantined node may have lost the key of a holder that is still running.
fn warn_of_reclaims(locker: &Locker) {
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
async fn holders(locker: &Locker, name: &str) -> Result<Vec<(String, Holder)>, Failure> {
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

/// Forces the release of a lock after the operator's confirmation. Exits with 1 if the lock is not
/// held or the operator declines.
pub(crate) async fn free(fleet: &Fleet, free: Free) -> Result<End, Failure> {
    let locker = fleet.connect().await?.for_lock(&free.name);
    let name = printable(&free.name);

    // `holders` also lists the permits, writer and readers under this name. If the lock with
    // exactly this name is held, it comes first.
    let Some((held, holder)) = holders(&locker, &free.name).await?.into_iter().next() else {
        note(&format!("{name} is not held"));
        // A quarantined node may have lost the key of a holder that is still running.
        warn_of_reclaims(&locker);
        return Ok(End::Exited(1));
    };
    if held != free.name {
        note(&format!(
            "{name} is not held, but {} is; pass that name to release it",
            printable(&held)
        ));
        return Ok(End::Exited(1));
    }

    let identity = printable(holder_name(&holder));
    if !free.yes && !confirm(&name, &identity)? {
        return Ok(End::Exited(1));
    }

    let released = locker.force_release(&free.name, &holder).await;
    let nodes = released.map_err(|error| failure(&format!("release {name}"), &error))?;
    for failed in nodes.iter().filter(|node| matches!(node.outcome, NodeOutcome::Failed(_))) {
        note(&printable(&failed.to_string()));
    }

    let freed = nodes.done();
    if freed == 0 {
        return Err(Failure::new(
            End::NoQuorum,
            &format!("cannot release {name}: no reachable node still holds it for {identity}"),
        ));
    }
    write(format!(
        "released {name} (held by {identity}) on {freed} of {} nodes\n",
        nodes.iter().len()
    ));
    Ok(End::Exited(0))
}

/// Prompts for confirmation. Fails if stdin is not a terminal.
fn confirm(name: &str, identity: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        let why =
            format!("{name} is held by {identity}; pass --yes to release it without a prompt");
        return Err(Failure::new(End::Usage, &why));
    }

    let prompt = format!(
        "{name} is held by {identity}. A running holder will only notice at its next renewal.\nRelease the lock anyway? [y/N] "
    );
    io::stderr().write_all(prompt.as_bytes()).ok();

    let mut answer = String::new();
    io::stdin().read_line(&mut answer).ok();
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
