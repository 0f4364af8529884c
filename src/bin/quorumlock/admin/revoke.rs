//! `quorumlock revoke`: stops the holders of locks, and waits until their acquisitions are gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    time::Duration,
};

use futures::{StreamExt, stream};
use quorumlock::{Holder, Locker};
use tokio::time::{Instant, sleep, timeout};

use super::{
    selection::{CONCURRENCY, FailedNodes, Prompt, change_each, conclude, confirmed},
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

    let unrelated = unselected_revoked_readers(&locker, &held).await;

    let mut pending = Vec::new();
    let mut failures = Vec::new();
    let total = held.len();
    let failed_nodes = FailedNodes::default();
    let begin = async |name: &str, holder: &Holder| {
        Revocation::begin(&locker, name.to_owned(), holder.clone(), &failed_nodes).await
    };
    let mut results = change_each(&held, &begin).zip(stream::iter(1..=total));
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
        failures.extend(wait_until_gone(&locker, pending, &unrelated, limit).await);
    }
    conclude(failures)
}

/// Returns the readers of the selected locks that an earlier command has revoked. A revoked reader
/// cannot be traced to its acquisition, so they would later be taken for the selected ones.
async fn unselected_revoked_readers(locker: &Locker, selected: &[(String, Holder)]) -> Vec<Holder> {
    let readers = selected.iter().filter(|(_, holder)| holder.is_reader());
    let names: BTreeSet<_> = readers.map(|(name, _)| name).collect();
    if names.is_empty() {
        return Vec::new();
    }

    // After a failed read, this command only waits for those readers too.
    let listed = locker.holders_of(names).await.unwrap_or_default();
    let revoked = listed.into_iter().map(|(_, holder)| holder).filter(Holder::is_revoked);
    revoked
        .filter(|holder| !selected.iter().any(|(_, own)| own.is_same_acquisition(holder)))
        .collect()
}

/// Returns the name of a revoked lock that belongs to a job, unless the search takes too long. A
/// reader never runs a job.
async fn first_job(locker: &Locker, revoked: &[Revocation]) -> Option<String> {
    let writers = revoked.iter().filter(|revocation| !revocation.holder.is_reader());
    let reads = writers.map(async |Revocation { name, .. }| {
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

    /// `current` has the lock's writer, or all of its readers.
    fn observe(&mut self, current: &[Holder], elapsed: Duration) -> Progress {
        let is_kept =
            |holder: &Holder| !holder.is_revoked() && holder.is_same_acquisition(&self.holder);
        if current.iter().any(is_kept) {
            return Progress::Survived;
        }

        let revoked = current.iter().filter(|holder| holder.is_revoked());
        if let Some(remaining) = revoked.map(Holder::remaining).max() {
            self.expires = elapsed.saturating_add(remaining);
            return Progress::Pending;
        }

        // If the servers have lost the key, the holder can restore it while it is valid. Only a
        // holder that excludes it proves otherwise.
        let is_displaced =
            current.iter().any(|other| !other.is_reader() || !self.holder.is_reader());
        if !is_displaced && elapsed < self.expires { Progress::Pending } else { Progress::Gone }
    }

    fn describe(&self) -> String {
        format!("{} (held by {})", printable(&self.name), printable_holder(&self.holder))
    }

    fn failed(&self, cause: &str) -> Failure {
        Failure::new(End::NoQuorum, &format!("cannot revoke {}: {cause}", self.describe()))
    }
}

async fn wait_until_gone(
    locker: &Locker,
    mut pending: Vec<Revocation>,
    unrelated: &[Holder],
    limit: Duration,
) -> Vec<Failure> {
    let started = Instant::now();
    let mut failures = Vec::new();
    let mut read_failure = None;
    while started.elapsed() < limit {
        let elapsed = started.elapsed();
        let names: BTreeSet<_> = pending.iter().map(|revocation| &revocation.name).collect();
        let read = locker.holders_of(names).await;
        read_failure = read.as_ref().err().map(|error| failure("read the lock", error).why);

        if let Ok(listed) = read {
            let mut current = BTreeMap::<String, Vec<Holder>>::new();
            for (name, holder) in listed {
                if !unrelated.iter().any(|other| other.is_same_acquisition(&holder)) {
                    current.entry(name).or_default().push(holder);
                }
            }

            for mut revocation in std::mem::take(&mut pending) {
                let holders = current.get(&revocation.name).map_or_default(Vec::as_slice);
                match revocation.observe(holders, elapsed) {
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
