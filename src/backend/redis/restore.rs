//! Copies job records to a node that returns from quarantine, so that they survive rolling restarts
//! without persistence.
//!
//! A scan finds the records that are missing from at least one node. The client then reads each
//! record under its job's lock, and the read copies the record to those nodes. Holding the lock
//! prevents the copy from undoing a concurrent deletion. Existing keys are never overwritten.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::join_all;
use tokio::time::sleep;

use super::{
    admission::QuarantineReason,
    protocol::{FleetKeys, admin::Admin},
};
use crate::{
    backend::{
        interface::{Backend, Grant, RecordKind},
        status::{NodeEvents, NodeState, NodeStatus},
    },
    runtime::{backoff::Backoff, rng::RandomSource},
    types::{
        node::{NodeFailure, NodeName},
        options::LockParams,
        resource::Key,
        retention::lock_of,
    },
};

/// The maximum number of jobs repaired concurrently, and of concurrent record reads per job.
const BATCH: usize = 16;
/// Limits retries to about ten minutes when a job stays locked or a node stays unreachable.
const MAX_PASSES: u32 = 24;
const RETRY: Backoff = Backoff { first: Duration::from_millis(500), cap: Duration::from_secs(40) };

/// The name of a job's lock, and its records.
type Job = (String, Vec<(RecordKind, String)>);

pub(super) struct Restorer {
    /// Weak, so that this task does not keep the client running.
    pub(super) backend: Weak<dyn Backend>,
    pub(super) nodes: Vec<Arc<dyn Admin>>,
    pub(super) keys: FleetKeys,
    pub(super) params: LockParams,
    pub(super) random: RandomSource,
}

impl Restorer {
    /// Runs until the node drivers stop.
    pub(super) async fn run(self, mut events: NodeEvents) {
        let mut quarantined: BTreeSet<NodeName> = BTreeSet::new();
        let (mut is_due, mut has_warned): (bool, bool) = (false, false);
        loop {
            tokio::select! {
                biased;
                readmitted = readmission(&mut events, &mut quarantined) => match readmitted {
                    Some(()) => is_due = true,
                    None => return,
                },
                result = self.restore(), if is_due => {
                    is_due = false;
                    if let (Err(error), false) = (result, has_warned) {
                        has_warned = true;
                        tracing::warn!(%error, "cannot copy job records to restarted nodes; grant the +scan permission");
                    }
                }
            }
        }
    }

    /// Scans for missing records and repairs them. Fails if a server does not permit scanning.
    async fn restore(&self) -> Result<(), NodeFailure> {
        for pass in 1..=MAX_PASSES {
            let (jobs, is_complete): (Vec<Job>, bool) = self.scan().await?;
            if jobs.is_empty() && is_complete {
                break;
            }
            for batch in jobs.chunks(BATCH) {
                join_all(batch.iter().map(|job| self.repair(job))).await;
            }
            sleep(RETRY.random_delay(pass, &self.random)).await;
        }
        Ok(())
    }

    /// Returns the records that a reachable node lacks, and whether all nodes were reachable.
    async fn scan(&self) -> Result<(Vec<Job>, bool), NodeFailure> {
        let mut jobs: BTreeMap<String, Vec<(RecordKind, String)>> = BTreeMap::new();
        let mut is_complete: bool = true;
        for kind in [RecordKind::Completion, RecordKind::History] {
            let prefix: Key = self.keys.key(kind, "");
            let mut scans: Vec<BTreeSet<String>> = Vec::new();
            for scan in join_all(self.nodes.iter().map(|node| node.scan(&prefix))).await {
                match scan {
                    Ok(keys) => scans.push(keys.into_iter().collect()),
                    Err(failure)
                        if failure.is_rejection("NOPERM")
                            || failure.is_rejection("ERR unknown") =>
                    {
                        return Err(failure);
                    }
                    Err(_) => is_complete = false,
                }
            }
            let is_missing = |key: &&String| scans.iter().any(|keys| !keys.contains(*key));
            for key in scans.iter().flatten().filter(is_missing).collect::<BTreeSet<_>>() {
                jobs.entry(lock_of(key).to_owned()).or_default().push((kind, key.clone()));
            }
        }
        Ok((jobs.into_iter().collect(), is_complete))
    }

    /// Repairs one job's records under its lock. Failures are ignored, because the next scan finds
    /// any records that are still missing.
    async fn repair(&self, (name, records): &Job) {
        let Some(backend) = self.backend.upgrade() else { return };
        let params: LockParams = LockParams { wait: Duration::ZERO, ..self.params };
        let Ok(Grant { lease, .. }) = backend.acquire(name, &params, false).await else { return };
        for batch in records.chunks(BATCH) {
            if lease.remaining().is_zero() {
                break;
            }
            join_all(batch.iter().map(|(kind, key)| lease.read(*kind, key, Duration::ZERO))).await;
        }
        lease.release().await.ok();
    }
}

/// Waits until a node that may have lost data is voting again. Cancel safe.
async fn readmission(events: &mut NodeEvents, quarantined: &mut BTreeSet<NodeName>) -> Option<()> {
    loop {
        let NodeStatus { node, state, .. } = events.next().await?;
        if state == NodeState::Voting && quarantined.remove(&node) {
            return Some(());
        }
        if let NodeState::Quarantined { until: Some(_), why } = state {
            if why != QuarantineReason::NewFleet.to_string() {
                quarantined.insert(node);
            }
        }
    }
}
