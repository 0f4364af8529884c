//! Copies job records to a node that returns from quarantine, so that they survive rolling restarts
//! without persistence.
//!
//! 1. Whenever a new node instance votes, each client reads the stored [`progress`].
//! 2. If copying is unfinished, the client that acquires the lock `<prefix>copying` continues it.
//!    The others keep checking, and take over if that client dies.
//! 3. The client [scans](Restorer::scan) each node once, and stores its cursor after every page.
//! 4. It [reads](Restorer::repair) each missing record under its job's lock, and the read copies the
//!    record. The server checks that lock, so a copy cannot undo a reset.
//! 5. A node is done once the client has read all of its records back from the targets.
//!
//! The lock in step 2 only avoids duplicate work. Stored progress is valid whichever client wrote it.
//!
//! A node *instance* is a voting node, from its admission until it restarts or loses its data. A
//! *transfer* copies the records of one instance, the *source*, to those that may lack them, the *targets*.

mod progress;

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, TryFutureExt, future::join_all, stream};
use tokio::time::{sleep, timeout};

use self::progress::{Instance, Stage, Transfer, summary};
use crate::{
    backend::{
        interface::{Grant, Pending, RecordKind},
        redis::{
            admission::AdmissionRecord,
            driver::{NodeDriver, ReplyTo},
            link::{Page, RedisNode},
            protocol::{Marker, Operation, SCAN_START, script::digest},
            quorum::Quorum,
        },
        status::NodeEvents,
    },
    runtime::Backoff,
    types::{
        DEFAULT_TTL, ErrorCode, GenericError, LockParams, NodeFailure, Record, RecordCopying,
        Resource, millis, options::Precedence, retention::lock_of,
    },
};

/// The maximum number of jobs repaired concurrently.
const MAX_JOBS: usize = 128;
/// The maximum number of concurrent record reads per job.
const READS_PER_JOB: usize = 4;
const RETRY: Backoff = Backoff { first: Duration::from_millis(200), cap: Duration::from_secs(5) };
/// A node can be readmitted between two inspections, without a status event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Once the progress expires, the node is scanned again.
const PROGRESS_TTL: Duration = Duration::from_hours(400 * 24);

struct RecordName {
    kind: RecordKind,
    name: String,
}

/// Acquires locks by key, including keys that no lock name maps to.
pub(crate) trait ResourceLocks: Send + Sync {
    fn lock<'a>(&'a self, resource: Resource, params: &'a LockParams) -> Pending<'a, Grant>;
}

/// The state of a transfer on the client that is copying.
struct Scan {
    transfer: Transfer,
    /// `None` after the last page.
    cursor: Option<String>,
    /// The scanned records that a target may still lack.
    missing: Vec<RecordName>,
}

/// Copying is not known to be finished, as when a node fails or another client holds the copying lock.
struct MustRetry;

pub(crate) struct Restorer {
    /// Weak, so that this task does not keep the client running.
    locks: Weak<dyn ResourceLocks>,
    quorum: Arc<Quorum>,
    admins: Vec<Arc<RedisNode>>,
    params: LockParams,
    concurrency: usize,
    has_warned: AtomicBool,
}

impl Restorer {
    pub(crate) fn new(
        locks: Weak<dyn ResourceLocks>,
        quorum: Arc<Quorum>,
        admins: Vec<Arc<RedisNode>>,
        defaults: LockParams,
        max_in_flight: usize,
    ) -> Self {
        // A long TTL would delay the takeover from a dead client.
        let ttl = defaults.ttl.min(DEFAULT_TTL);
        let renew_every = ttl.checked_div(3);
        let params = LockParams {
            ttl,
            wait: Duration::ZERO,
            renew_every,
            max_hold: None,
            ignores_load: true,
            precedence: Precedence::Step,
            ..defaults
        };
        // Leaves most of the request limit to the application.
        let concurrency = (max_in_flight / 8).clamp(1, MAX_JOBS);
        Self { locks, quorum, admins, params, concurrency, has_warned: AtomicBool::new(false) }
    }

    /// Copies the records whenever a new node instance needs them, and retries with backoff. Runs
    /// until the node drivers stop.
    pub(crate) async fn run(self, mut events: NodeEvents) {
        // The node instances that the latest successful copying covered.
        let mut restored_nodes = Vec::new();
        // The number of attempts for the current instances, which determines the backoff.
        let mut attempts = 0_u32;
        while self.quorum.closed().is_none() {
            let nodes = instances(&self.quorum);

            // There is nothing to copy if no instance needs a transfer, or all have been restored.
            let is_idle = Transfer::plan(&nodes).is_empty()
                || nodes.iter().all(|node| restored_nodes.contains(node));
            if is_idle {
                attempts = 0;
                // A node can be readmitted without a status event, so check again after a timeout too.
                let event = timeout(RECHECK_INTERVAL, events.next()).await;
                let have_drivers_stopped = matches!(event, Ok(None));
                if have_drivers_stopped {
                    return;
                }
                continue;
            }

            // Wait even before the first attempt, so that nodes that return together share a scan.
            attempts = attempts.saturating_add(1);
            sleep(RETRY.random_delay(attempts, &self.quorum.random)).await;

            let restored = self.restore_unless_changed(&nodes).await;
            if restored.is_ok() {
                restored_nodes = nodes;
            } else if instances(&self.quorum) != nodes {
                // The next attempt is for different instances, so its backoff starts over.
                attempts = 0;
            }
        }
    }

    /// Copies the records among `nodes`. Fails without copying if they are no longer the voting instances.
    async fn restore_unless_changed(&self, nodes: &[Instance]) -> Result<(), MustRetry> {
        if instances(&self.quorum) != nodes {
            return Err(MustRetry);
        }
        self.restore(nodes).await
    }

    /// Acquires the copying lock and runs the unfinished scans (steps 2 to 5).
    ///
    /// Succeeds once this client has nothing left to do for these nodes.
    async fn restore(&self, nodes: &[Instance]) -> Result<(), MustRetry> {
        if self.unfinished(nodes).await?.is_empty() {
            return Ok(());
        }

        let Grant { lease, .. } = self.try_copying_lock().await.ok_or(MustRetry)?;
        tracing::debug!("copying job records to readmitted nodes");

        // The previous holder may have advanced in the meantime.
        let mut scans = self.unfinished(nodes).await?;
        let may_continue = || !lease.remaining().is_zero() && instances(&self.quorum) == nodes;

        // `run_scans` returns the scans that are still unfinished. Repeat those with backoff.
        for round in 1..u32::MAX {
            scans = self.run_scans(scans, &may_continue).await;
            if scans.is_empty() {
                break;
            }
            sleep(RETRY.random_delay(round, &self.quorum.random)).await;
            if !may_continue() {
                return Err(MustRetry);
            }
        }

        // A write of the progress can fail, so read it back. `Denied` counts as finished, because a
        // retry cannot help a client that lacks the permission to scan.
        let stages = stages(&self.quorum, &Transfer::plan(nodes)).await;
        let is_finished =
            stages.iter().all(|stage| matches!(stage, Some(Stage::Done | Stage::Denied)));
        if is_finished { Ok(()) } else { Err(MustRetry) }
    }

    async fn try_copying_lock(&self) -> Option<Grant> {
        let resource = Resource::new(self.quorum.registry.keys().copying(), "copying").ok()?;
        self.locks.upgrade()?.lock(resource, &self.params).await.ok()
    }

    /// Runs each scan once. Returns those that failed or left records missing, which must be repeated.
    async fn run_scans(
        &self,
        scans: Vec<Scan>,
        may_continue: &(impl Fn() -> bool + Sync),
    ) -> Vec<Scan> {
        let mut unfinished = Vec::new();
        for mut scan in scans {
            let result = self.scan(&mut scan, may_continue).await;
            match self.final_stage(&scan.transfer, result) {
                Some(stage) => self.store(&scan.transfer, &stage),
                None => unfinished.push(scan),
            }
        }
        unfinished
    }

    /// Logs the result of a [scan](Self::scan). Returns `None` if the scan must be repeated.
    fn final_stage(&self, transfer: &Transfer, result: Result<bool, NodeFailure>) -> Option<Stage> {
        let node = self.quorum.node_name(transfer.source.index);
        match result {
            Ok(true) => {
                tracing::debug!(%node, "copied the job records of a node");
                Some(Stage::Done)
            }
            Ok(false) => None,
            Err(error) if is_denied(&error) => {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "cannot copy job records to restarted nodes; grant the +scan permission");
                }
                Some(Stage::Denied)
            }
            Err(cause) => {
                tracing::debug!(%node, %cause, "scan for job records failed");
                None
            }
        }
    }

    /// Returns the scans that remain. Fails if a node does not reply.
    async fn unfinished(&self, nodes: &[Instance]) -> Result<Vec<Scan>, MustRetry> {
        let transfers = Transfer::plan(nodes);
        let mut scans = Vec::new();
        let stages = stages(&self.quorum, &transfers).await;
        for (transfer, stage) in transfers.into_iter().zip(stages) {
            let cursor = match stage.ok_or(MustRetry)? {
                Stage::Done => continue,
                Stage::At(cursor) => cursor,
                // This client may have other permissions.
                Stage::Denied => SCAN_START.to_owned(),
            };
            scans.push(Scan { transfer, cursor: Some(cursor), missing: Vec::new() });
        }
        Ok(scans)
    }

    /// Retries the missing records and continues the scan. Returns whether the transfer is done.
    async fn scan(
        &self,
        scan: &mut Scan,
        may_continue: &(impl Fn() -> bool + Sync),
    ) -> Result<bool, NodeFailure> {
        scan.missing = self.copy(&scan.transfer, mem::take(&mut scan.missing)).await;
        self.copy_pages(scan, may_continue).await?;
        Ok(scan.cursor.is_none() && scan.missing.is_empty())
    }

    /// Copies the records on the source's remaining pages, and adds those that a target may still lack to
    /// `missing`. `cursor` becomes `None` after the last page.
    async fn copy_pages(
        &self,
        Scan { transfer, cursor, missing }: &mut Scan,
        may_continue: &(impl Fn() -> bool + Sync),
    ) -> Result<(), NodeFailure> {
        let Some(from) = cursor.clone() else { return Ok(()) };
        let Some(source) = self.admins.get(transfer.source.index) else { return Ok(()) };

        let mut pages = source.pages(&self.quorum.registry.keys().prefix, from);
        while cursor.is_some() && may_continue() {
            let Some(page) = pages.next().await else { break };
            let Page { names, next } = page?;
            let records = names.iter().filter_map(|name| record_name(name)).collect();
            missing.extend(self.copy(transfer, records).await);
            *cursor = next;

            // The stored cursor must not pass a record that is still missing.
            if missing.is_empty()
                && let Some(cursor) = cursor
            {
                self.store(transfer, &Stage::At(cursor.clone()));
            }
        }
        Ok(())
    }

    /// Copies records to the targets, and returns those that may still be missing.
    async fn copy(&self, transfer: &Transfer, records: Vec<RecordName>) -> Vec<RecordName> {
        let mut jobs: BTreeMap<String, Vec<RecordName>> = BTreeMap::new();
        for record in self.missing(transfer, records).await {
            jobs.entry(lock_of(&record.name).to_owned()).or_default().push(record);
        }
        let repairs = stream::iter(jobs).map(|(job, records)| self.repair(job, records));
        let attempted = repairs.buffer_unordered(self.concurrency).concat().await;
        self.missing(transfer, attempted).await
    }

    /// Returns the records that the source may have and a target may lack, or have in an older revision.
    async fn missing(&self, transfer: &Transfer, records: Vec<RecordName>) -> Vec<RecordName> {
        let check = |record: RecordName| async move {
            if self.may_be_missing(transfer, &record).await { vec![record] } else { Vec::new() }
        };
        stream::iter(records).map(check).buffer_unordered(self.concurrency).concat().await
    }

    /// Whether a target may lack the source's copy of `record`, or have an older version. A target
    /// that does not reply counts as lacking it.
    async fn may_be_missing(&self, transfer: &Transfer, record: &RecordName) -> bool {
        let key = self.quorum.registry.keys().key(record.kind, &record.name);

        // Only state records (a job's history, pause or trigger) have versions. For the others, all
        // copies compare as equal.
        let is_versioned = record.kind.is_state();
        let version = |copy: Record| {
            if is_versioned {
                (copy.unix_ms, copy.starts, copy.revision)
            } else {
                Default::default()
            }
        };
        // A read yields `Ok(None)` if the node has no copy, and `Err` if the request fails.
        let read_version = |node: &Instance| {
            self.quorum
                .read_copy(node.index, &key, REQUEST_TIMEOUT)
                .map_ok(|copy| copy.map(version))
        };
        let (source, targets) = tokio::join!(
            read_version(&transfer.source),
            join_all(transfer.targets.iter().map(read_version))
        );
        if source == Ok(None) {
            // The source has no copy, so there is nothing to transfer.
            return false;
        }

        targets.iter().any(|target| {
            let Ok(Some(target_version)) = target else {
                // The target has no copy, or did not reply.
                return true;
            };
            let Ok(Some(source_version)) = &source else {
                // The source did not reply, so the target's copy may be outdated if it has versions.
                return is_versioned;
            };
            target_version < source_version
        })
    }

    /// Reads one job's records under its lock, if that is free. Returns the records to check again.
    async fn repair(&self, job: String, records: Vec<RecordName>) -> Vec<RecordName> {
        // No job can have a record under an invalid name.
        let Ok(resource) = self.quorum.registry.keys().resource(&job) else { return Vec::new() };
        let Some(locks) = self.locks.upgrade() else { return records };
        let Ok(Grant { lease, .. }) = locks.lock(resource, &self.params).await else {
            return records;
        };

        for batch in records.chunks(READS_PER_JOB) {
            if lease.remaining().is_zero() {
                break;
            }
            let reads =
                batch.iter().map(|record| lease.read(record.kind, &record.name, Duration::ZERO));
            join_all(reads).await;
        }
        records
    }

    /// Writes the progress without waiting for the reply.
    fn store(&self, transfer: &Transfer, stage: &Stage) {
        let key = self.quorum.registry.keys().copied();
        let index = transfer.source.index;
        let write =
            Operation::Remember { key, text: transfer.encode(stage), ttl_ms: millis(PROGRESS_TTL) };
        if let Some(driver) = self.quorum.drivers.get(index) {
            driver.execute(write, REQUEST_TIMEOUT, ReplyTo::new(&Arc::default(), 0, index), None);
        }
    }
}

/// Reports whether every node has the records of all others.
pub(crate) async fn record_copying(quorum: &Quorum) -> RecordCopying {
    let nodes = instances(quorum);
    let count = quorum.drivers.len();
    if count == 1 {
        return RecordCopying::NotNeeded;
    }

    let is_unused = |(index, driver): (usize, &NodeDriver)| {
        driver.view().is_voting() && quorum.registry.marker_text(index).is_none()
    };
    if nodes.len() < count && !quorum.drivers.iter().enumerate().all(is_unused) {
        return RecordCopying::Pending;
    }
    summary(&stages(quorum, &Transfer::plan(&nodes)).await)
}

/// Returns the voting nodes.
fn instances(quorum: &Quorum) -> Vec<Instance> {
    let instance = |(index, admission): (usize, Option<AdmissionRecord>)| {
        if !quorum.drivers.get(index)?.view().is_voting() {
            return None;
        }
        let Marker { id, run_id, .. } = Marker::parse(&quorum.registry.marker_text(index)?)?;
        Some(Instance { index, id: digest(&(id + &run_id)), admission: admission? })
    };
    quorum.registry.admissions().into_iter().enumerate().filter_map(instance).collect()
}

/// Reads the stage of each transfer, or `None` if its source does not reply.
async fn stages(quorum: &Quorum, transfers: &[Transfer]) -> Vec<Option<Stage>> {
    let key = &quorum.registry.keys().copied();
    join_all(transfers.iter().map(|transfer| async move {
        let source = quorum.drivers.get(transfer.source.index)?;
        let stored = source.read(key.clone(), REQUEST_TIMEOUT, None).await.ok()?;
        Some(transfer.stage(stored.as_ref().map(|(text, _)| text.as_str())))
    }))
    .await
}

/// Parses a key without its prefix, if it is a record that must be copied.
fn record_name(key: &str) -> Option<RecordName> {
    let (namespace, name) = key.split_once(':')?;
    let kind = RecordKind::COPIED.into_iter().find(|kind| kind.namespace() == namespace)?;
    Some(RecordName { kind, name: name.to_owned() })
}

/// Whether the ACL forbids the command, or the server does not have it.
fn is_denied(failure: &NodeFailure) -> bool {
    matches!(
        failure.error_code(),
        Some(ErrorCode::NoPerm | ErrorCode::Generic(GenericError::UnknownCommand))
    )
}
