//! `quorumlock revoke`: stops the holders of locks, and waits until their acquisitions are gone.

use std::{collections::BTreeMap, future::ready, time::Duration};

use futures::{StreamExt, stream};
use quorumlock::{Holder, Locker};
use tokio::time::{Instant, sleep, timeout};

use super::{
    selection::{CONCURRENCY, FailedNodes, Prompt, conclude, confirmed},
    who::failure,
};
use crate::{
    args::Selection,
    exit::End,
    output::{
        failure::{Failure, note},
        show::{holder_name, printable, write},
    },
    settings::servers::Fleet,
};

const PROMPT: Prompt = Prompt {
    verb: "revoke",
    question: "A holder will lose its lock at its next renewal. Its blocking code, and work that only holds \
               a guard, can continue and overlap with the next holder.\nRevoke?",
};
/// The bounds of the pause between two reads, each of which opens a connection.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How many revocations each line of progress stands for.
const PROGRESS_STEP: usize = 200;
/// Added to the wait for a lock, to outlast a restart of the servers.
const OUTAGE_ALLOWANCE: Duration = Duration::from_secs(15);

/// Exits with 1 if no lock matches or the operator declines.
pub(crate) async fn revoke(fleet: &Fleet, selection: Selection) -> Result<End, Failure> {
    let locker = fleet.connect().await?;
    let held = confirmed(&locker, &selection, &PROMPT).await?;
    if held.is_empty() {
        return Ok(End::Exited(1));
    }

    let mut pending = Vec::new();
    let mut failures = Vec::new();
    let total = held.len();
    let failed_nodes = FailedNodes::default();
    let calls = held
        .into_iter()
        .map(|(name, holder)| Revocation::begin(&locker, name, holder, &failed_nodes));
    let mut results = stream::iter(calls).buffered(CONCURRENCY).zip(stream::iter(1..=total));
    while let Some((result, count)) = results.next().await {
        if count % PROGRESS_STEP == 0 {
            note(&format!("processed {count} of {total} locks"));
        }
        match result {
            Ok(revocation) => pending.push(revocation),
            Err(failure) => failures.push(failure),
        }
    }

    if let Some(longest) = pending.iter().map(|revocation| revocation.expires).max() {
        note(&format!("waiting for the expiry, in {:.0} s or more", longest.as_secs_f64().ceil()));
        if let Some(job) = first_job(&locker, &pending).await {
            note(&format!(
                "a scheduled job, such as {job}, is retried after a revocation; to stop it, run \
                 `quorumlock jobs pause NAME`"
            ));
        }
        // On etcd, the failed renewal restarts the TTL.
        let limit = longest.saturating_mul(3).saturating_add(OUTAGE_ALLOWANCE);
        failures.extend(wait_until_gone(&locker, pending, limit).await);
    }
    conclude(failures)
}

/// Returns the name of a revoked lock that belongs to a job, unless the search takes too long.
async fn first_job(locker: &Locker, revoked: &[Revocation]) -> Option<String> {
    let reads = revoked.iter().map(async |Revocation { name, .. }| {
        locker.job(name).await.ok().flatten().map(|_| printable(name))
    });
    let mut jobs = stream::iter(reads).buffer_unordered(CONCURRENCY).filter_map(ready);
    timeout(MAX_POLL_INTERVAL, jobs.next()).await.ok().flatten()
}

struct Revocation {
    name: String,
    holder: Holder,
    /// When the holder's validity ends at the latest, from the start of the wait.
    expires: Duration,
    /// Whether this command found the acquisition, as opposed to only waiting for its end.
    has_revoked: bool,
}

enum Progress {
    Pending,
    Gone,
    Survived,
}

impl Revocation {
    async fn begin(
        locker: &Locker,
        name: String,
        holder: Holder,
        failed_nodes: &FailedNodes,
    ) -> Result<Self, Failure> {
        let mut has_revoked = false;
        if !holder.is_revoked() {
            let nodes = locker.revoke(&name, &holder).await;
            let nodes =
                nodes.map_err(|error| failure(&format!("revoke {}", printable(&name)), &error))?;
            failed_nodes.note(&nodes);
            has_revoked = nodes.done() > 0;
        }
        Ok(Self { name, expires: holder.remaining(), holder, has_revoked })
    }

    fn print_end(&self) {
        if self.has_revoked {
            write(format!("revoked {}\n", self.describe()));
        } else {
            write(format!("the listed acquisition of {} has ended\n", printable(&self.name)));
        }
    }

    fn observe(&mut self, current: Option<&Holder>, elapsed: Duration) -> Progress {
        match current {
            Some(current) if current.is_revoked() => {
                self.expires = elapsed.saturating_add(current.remaining());
                Progress::Pending
            }
            Some(current) if current.is_same_acquisition(&self.holder) => Progress::Survived,
            // If the servers have lost the key, the holder can restore it while it is valid.
            None if elapsed < self.expires => Progress::Pending,
            Some(_) | None => Progress::Gone,
        }
    }

    fn describe(&self) -> String {
        format!("{} (held by {})", printable(&self.name), printable(holder_name(&self.holder)))
    }

    fn failed(&self, cause: &str) -> Failure {
        Failure::new(End::NoQuorum, &format!("cannot revoke {}: {cause}", self.describe()))
    }
}

async fn wait_until_gone(
    locker: &Locker,
    mut pending: Vec<Revocation>,
    limit: Duration,
) -> Vec<Failure> {
    let started = Instant::now();
    let mut failures = Vec::new();
    let mut read_failure = None;
    while started.elapsed() < limit {
        let elapsed = started.elapsed();
        let read = locker.holders_of(pending.iter().map(|revocation| &revocation.name)).await;
        read_failure = read.as_ref().err().map(|error| failure("read the lock", error).why);

        if let Ok(current) = read.map(BTreeMap::from_iter) {
            for mut revocation in std::mem::take(&mut pending) {
                match revocation.observe(current.get(&revocation.name), elapsed) {
                    Progress::Pending => pending.push(revocation),
                    Progress::Gone => revocation.print_end(),
                    Progress::Survived => failures.push(revocation.failed(
                        "the holder has kept it, as it can after a server restart; repeat this command",
                    )),
                }
            }
        }
        let Some(last) = pending.iter().map(|revocation| revocation.expires).max() else {
            return failures;
        };
        let left = last.saturating_sub(started.elapsed());
        sleep(left.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }

    let cause = read_failure.as_deref().unwrap_or("it has not expired; stop the holder's process");
    failures.extend(pending.iter().map(|revocation| revocation.failed(cause)));
    failures
}
