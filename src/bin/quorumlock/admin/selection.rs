//! Lists the acquisitions for `free` and `revoke` once, and has the operator confirm them.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    io::{self, IsTerminal},
};

use futures::{Stream, StreamExt, stream};
use quorumlock::{Holder, Locker, NodeOutcome, NodeReports};

use super::prompt::is_confirmed;
use super::who::{failure, hint_at_partitions, holders, warn_of_reclaims};
use crate::{
    args::Selection,
    exit::End,
    output::{
        failure::{Failure, note},
        show::{held_by, printable, printable_holder},
    },
};

/// How many locks are changed at once. Each can wait for a node that hangs.
pub(super) const CONCURRENCY: usize = 32;

/// The words with which a subcommand prompts.
pub(super) struct Prompt {
    pub(super) verb: &'static str,
    pub(super) question: &'static str,
}

/// Returns the name and holder of each selected acquisition, or none if the operator declines.
pub(super) async fn confirmed(
    locker: &Locker,
    selection: &Selection,
    prompt: &Prompt,
) -> Result<Vec<(String, Holder)>, Failure> {
    let mut held = match &selection.name {
        Some(name) => by_name(&locker.for_lock(name), name).await?,
        None => by_prefix(locker, selection.prefix.as_deref().unwrap_or_default()).await?,
    };

    if let Some(identity) = selection.holder.as_ref().filter(|_| !held.is_empty()) {
        held.retain(|(_, holder)| holder.identity() == identity);
        if held.is_empty() {
            let identity = printable(identity);
            note(&format!("{identity} holds no matching lock; `quorumlock who` lists the holders"));
        }
    }

    let may_proceed = held.is_empty() || selection.yes || confirm(&held, prompt)?;
    Ok(if may_proceed { held } else { Vec::new() })
}

async fn by_name(locker: &Locker, name: &str) -> Result<Vec<(String, Holder)>, Failure> {
    let shown = printable(name);
    // `holders` also lists the permits under this name, after the holders of the lock itself.
    let mut listed = holders(locker, name).await?;
    match listed.first() {
        Some((held, _)) if held == name => {
            listed.retain(|(held, _)| held == name);
            return Ok(listed);
        }
        Some((held, _)) => {
            note(&format!("{shown} is not held, but {} is; pass that name", printable(held)));
        }
        None => {
            note(&format!("{shown} is not held"));
            hint_at_partitions(locker, name).await;
            warn_of_reclaims(locker);
        }
    }
    Ok(Vec::new())
}

async fn by_prefix(locker: &Locker, prefix: &str) -> Result<Vec<(String, Holder)>, Failure> {
    let listed = locker.holders_with_prefix(prefix).await;
    let held = listed.map_err(|error| failure("list the locks", &error))?;
    if held.is_empty() {
        note("no matching lock is held");
        warn_of_reclaims(locker);
    }
    Ok(held)
}

/// Prompts for confirmation. Fails if stdin is not a terminal.
fn confirm(held: &[(String, Holder)], Prompt { verb, question }: &Prompt) -> Result<bool, Failure> {
    let lines: Vec<_> = held
        .iter()
        .map(|(name, holder)| {
            format!("{} is held by {}", printable(name), printable_holder(holder))
        })
        .collect();

    if !io::stdin().is_terminal() {
        let why = match (&*lines, held, by_lock(held).count()) {
            ([line], ..) => format!("{line}; pass --yes to {verb} it without a prompt"),
            (_, [(name, reader), ..], 1) => format!(
                "{} is {}; pass --yes to {verb} all {} without a prompt",
                printable(name),
                printable(&held_by(reader)),
                held.len()
            ),
            (.., locks) => {
                format!("{locks} locks match; pass --yes to {verb} them without a prompt")
            }
        };
        return Err(Failure::new(End::Usage, &why));
    }

    Ok(is_confirmed(&format!("{}\n{question}", lines.join("\n"))))
}

/// Groups the acquisitions of each lock, which a listing returns in a row.
fn by_lock(held: &[(String, Holder)]) -> impl Iterator<Item = &[(String, Holder)]> {
    held.chunk_by(|(left, _), (right, _)| left == right)
}

/// Applies `change` to each acquisition, and yields the results in order. The readers of one lock take
/// turns, because concurrent changes to their entry would conflict on a store.
pub(super) fn change_each<T>(
    held: &[(String, Holder)],
    change: &impl AsyncFn(&str, &Holder) -> T,
) -> impl Stream<Item = T> {
    let locks = by_lock(held).map(move |acquisitions| async move {
        let mut results = Vec::new();
        for (name, holder) in acquisitions {
            results.push(change(name, holder).await);
        }
        results
    });
    stream::iter(locks).buffered(CONCURRENCY).flat_map(stream::iter)
}

/// Reports each node that fails once, however many locks are selected.
#[derive(Default)]
pub(super) struct FailedNodes(RefCell<BTreeSet<String>>);

impl FailedNodes {
    pub(super) fn note(&self, nodes: &NodeReports) {
        for failed in nodes.iter().filter(|node| matches!(node.outcome, NodeOutcome::Failed(_))) {
            if self.0.borrow_mut().insert(failed.node.to_string()) {
                note(&printable(&failed.to_string()));
            }
        }
    }
}

/// Prints all failures but the last, which it returns.
pub(super) fn conclude(mut failures: Vec<Failure>) -> Result<End, Failure> {
    let Some(last) = failures.pop() else { return Ok(End::Exited(0)) };
    for failure in failures {
        note(&failure.why);
    }
    Err(last)
}
