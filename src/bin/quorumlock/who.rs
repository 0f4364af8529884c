//! `quorumlock who` and `quorumlock free`: who has which lock, and taking it away.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal, Write},
};

use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use quorumlock::AcquireError;
use serde_json::{Value, json};

use crate::{
    args::{Free, Who},
    limits::End,
    node::Node,
    say::{Failure, note},
    servers::Fleet,
    show::{printable, show, write},
};

/// Of how many locks the holders are asked for at the same time.
const AT_ONCE: usize = 64;

/// Shows who has a lock, or who has which. Fails like `grep` if there is none.
pub(crate) async fn who(fleet: &Fleet, who: Who) -> Result<End, Failure> {
    let names = match who.name {
        Some(name) => BTreeSet::from([name]),
        None => names(fleet).await?,
    };
    let redlock = fleet.connect().await?;
    let holders = stream::iter(names).map(async |name| {
        let holder = redlock.holder(&name).await;
        let row = holder.map_err(|error| unknown_holder(&name, &error))?.map(|holder| {
            let left_ms = u64::try_from(holder.remaining().as_millis()).unwrap_or(u64::MAX);
            json!({ "lock": name, "holder": holder.identity(), "remaining_ms": left_ms })
        });
        Ok(row)
    });
    let held: Vec<Option<Value>> = holders.buffered(AT_ONCE).try_collect().await?;
    let held: Vec<Value> = held.into_iter().flatten().collect();
    let nobody = held.is_empty();
    if nobody && !who.json {
        note("nobody has it");
    } else {
        show(who.json, &held.into(), "", &["lock", "holder", "remaining_ms"]);
    }
    Ok(End::Exited(u8::from(nobody)))
}

fn unknown_holder(name: &str, error: &AcquireError) -> Failure {
    let cause: String = error
        .nodes()
        .map_or_else(|| error.to_string(), |nodes| format!("too few nodes replied [{nodes}]"));
    Failure::new(End::NoQuorum, &format!("cannot determine the holder of {name:?}: {cause}"))
}

/// What is locked on any node.
async fn names(fleet: &Fleet) -> Result<BTreeSet<String>, Failure> {
    let start = fleet.lock_key("");
    let nodes = Node::all(fleet).await;
    if nodes.iter().any(|node| node.is_cluster) {
        return Err(Failure::new(End::Usage, "a cluster cannot list its locks: give a name"));
    }
    let named =
        async |node| keys(node, &start).await.map_err(|why| format!("{}: {why}", node.name));
    let answers = join_all(nodes.iter().map(named)).await;
    // What a quorum has is also on one node of any quorum.
    if answers.iter().flatten().count() <= nodes.len() / 2 {
        let why = answers.into_iter().filter_map(Result::err).collect::<Vec<_>>().join("; ");
        return Err(Failure::new(End::NoQuorum, &why));
    }
    let keys = answers.iter().flatten().flatten();
    Ok(keys.filter_map(|key| key.strip_prefix(&start).map(str::to_owned)).collect())
}

/// The keys of a node that begin so.
async fn keys(node: &Node, start: &str) -> Result<Vec<String>, String> {
    // What only looks alike is left out by the caller.
    let pattern = start.replace(['*', '[', ']', '\\'], "?") + "*";
    let (mut all, mut cursor) = (Vec::new(), "0".to_owned());
    loop {
        let page = node.ask("SCAN", 0, &[&cursor, "MATCH", &pattern, "COUNT", "1000"]).await?;
        let (next, keys): (String, Vec<String>) =
            page.convert().map_err(|error| error.details().to_owned())?;
        all.extend(keys);
        if next == "0" {
            return Ok(all);
        }
        cursor = next;
    }
}

/// Deletes a lock's key if this holder has it.
const DELETE: &str = "
    local value = redis.call('GET', KEYS[1])
    return value and (value:match('@(.*)') or '') == ARGV[1] and redis.call('DEL', KEYS[1]) or 0";

pub(crate) async fn free(fleet: &Fleet, free: Free) -> Result<End, Failure> {
    let holder = fleet.connect().await?.holder(&free.name).await;
    let name = printable(&free.name);
    let Some(holder) = holder.map_err(|error| unknown_holder(&free.name, &error))? else {
        note(&format!("nobody has {name}"));
        return Ok(End::Exited(1));
    };
    let whose = printable(holder.identity());
    if !free.yes && !confirm(&name, &whose)? {
        return Ok(End::Exited(1));
    }
    let (key, nodes) = (fleet.lock_key(&free.name), Node::all(fleet).await);
    let delete = async |node: &Node| {
        let deleted = node.ask("EVAL", 2, &[DELETE, "1", &key, holder.identity()]).await;
        deleted
            .inspect_err(|why| note(&format!("{}: {why}", node.name)))
            .is_ok_and(|deleted| deleted.as_u64() == Some(1))
    };
    let deleted = join_all(nodes.iter().map(delete)).await;
    let freed = deleted.iter().filter(|is_deleted| **is_deleted).count();
    if freed == 0 {
        return Err(Failure::new(End::NoQuorum, &format!("{name} is not {whose}'s any more")));
    }
    write(format!("took {name} from {whose} on {freed} of {} nodes\n", nodes.len()));
    Ok(End::Exited(0))
}

/// Asks the person at the terminal.
fn confirm(name: &str, whose: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        let why = format!("{whose} has {name}: to take it away without a terminal, add --yes");
        return Err(Failure::new(End::Usage, &why));
    }
    let question = format!(
        "{whose} has {name}. If it still works, it goes on for up to a third of its ttl.\nTake the lock away? [y/N] "
    );
    io::stderr().write_all(question.as_bytes()).ok();
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).ok();
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
