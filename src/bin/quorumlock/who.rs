//! `quorumlock who` and `quorumlock free`: list holders and force a release.

use std::io::{self, IsTerminal, Write};

use quorumlock::{AcquireError, Holder, Locker, NodeOutcome, NodeReports};
use serde_json::{Value, json};

use crate::{
    args::{Free, Who},
    failure::{Failure, note},
    limits::End,
    servers::Fleet,
    show::{printable, show, write},
};

/// Prints the holder of one lock or of all locks. Like `grep`, exits with 1 if there is no match.
pub(crate) async fn who(fleet: &Fleet, who: Who) -> Result<End, Failure> {
    let locker: Locker = fleet.connect().await?;
    let held: Vec<(String, Holder)> = match who.name {
        Some(name) => Vec::from_iter(holder(&locker, &name).await?.map(|holder| (name, holder))),
        None => locker.holders().await.map_err(|error| failure("list the locks", &error))?,
    };
    let row = |(name, holder): &(String, Holder)| {
        let remaining_ms: u64 = u64::try_from(holder.remaining().as_millis()).unwrap_or(u64::MAX);
        json!({ "lock": name, "holder": holder.identity(), "remaining_ms": remaining_ms })
    };
    let held: Vec<Value> = held.iter().map(row).collect();
    let is_empty = held.is_empty();
    if is_empty && !who.json {
        note("no matching lock is held");
    } else {
        show(who.json, &held.into(), "", &["lock", "holder", "remaining_ms"]);
    }
    Ok(End::Exited(u8::from(is_empty)))
}

async fn holder(locker: &Locker, name: &str) -> Result<Option<Holder>, Failure> {
    locker
        .holder(name)
        .await
        .map_err(|error| failure(&format!("determine the holder of {name:?}"), &error))
}

fn failure(action: &str, error: &AcquireError) -> Failure {
    let cause: String = error
        .nodes()
        .map_or_else(|| error.to_string(), |nodes| format!("too few nodes replied [{nodes}]"));
    Failure::new(End::NoQuorum, &format!("cannot {action}: {cause}"))
}

pub(crate) async fn free(fleet: &Fleet, free: Free) -> Result<End, Failure> {
    let locker: Locker = fleet.connect().await?;
    let name = printable(&free.name);
    let Some(holder) = holder(&locker, &free.name).await? else {
        note(&format!("{name} is not held"));
        return Ok(End::Exited(1));
    };
    let identity = printable(holder.identity());
    if !free.yes && !confirm(&name, &identity)? {
        return Ok(End::Exited(1));
    }
    let released = locker.force_release(&free.name, &holder).await;
    let nodes: NodeReports =
        released.map_err(|error| failure(&format!("release {name}"), &error))?;
    for failed in nodes.iter().filter(|node| matches!(node.outcome, NodeOutcome::Failed(_))) {
        note(&failed.to_string());
    }
    let freed: usize = nodes.done();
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
