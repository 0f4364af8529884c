//! `quorumlock free`: forces the release of locks.

use futures::StreamExt;
use quorumlock::{Holder, Locker};

use super::{
    selection::{FailedNodes, Prompt, change_each, conclude, confirmed},
    who::failure,
};
use crate::{
    args::Selection,
    exit::End,
    output::{
        failure::{Failure, note},
        show::{printable, printable_holder, write},
    },
    settings::servers::Fleet,
};

const PROMPT: Prompt = Prompt {
    verb: "release",
    question: "A running holder will only notice at its next renewal; `quorumlock revoke` avoids \
               that overlap.\nRelease anyway?",
};

/// Exits with 1 if no lock matches or the operator declines.
pub(crate) async fn free(fleet: &Fleet, selection: Selection) -> Result<End, Failure> {
    let locker = fleet.connect().await?;
    let held = confirmed(&locker, &selection, &PROMPT).await?;
    if held.is_empty() {
        return Ok(End::Exited(1));
    }

    let failed_nodes = FailedNodes::default();
    let free = async |name: &str, holder: &Holder| {
        release(&locker, name, holder, &selection, &failed_nodes).await
    };
    let results: Vec<_> = change_each(&held, &free).collect().await;
    conclude(results.into_iter().filter_map(Result::err).collect())
}

async fn release(
    locker: &Locker,
    name: &str,
    holder: &Holder,
    selection: &Selection,
    failed_nodes: &FailedNodes,
) -> Result<(), Failure> {
    let released = locker.force_release(name, holder).await;
    let name = printable(name);
    let identity = printable_holder(holder);
    let nodes = released.map_err(|error| failure(&format!("release {name}"), &error))?;
    failed_nodes.note(&nodes);

    let freed = nodes.done();
    if freed > 0 {
        let total = nodes.iter().len();
        write(format!("released {name} (held by {identity}) on {freed} of {total} nodes\n"));
    } else if selection.name.is_none() || holder.is_reader() {
        // Some of many locks or readers normally end while the operator reads the prompt.
        note(&format!("{name} is no longer held by {identity}"));
    } else {
        let why = format!("cannot release {name}: no reachable node still holds it for {identity}");
        return Err(Failure::new(End::NoQuorum, &why));
    }
    Ok(())
}
