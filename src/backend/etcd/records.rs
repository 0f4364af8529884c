//! Job records, accessed in transactions that check the job's lock.
//!
//! A leader election restarts every lease's TTL. Records that must end on time therefore also carry
//! a deadline, which readers compare with their own wall clock.

use std::time::Duration;

use etcd_client::{PutOptions, Txn, TxnOp, TxnResponse};

use super::{
    lease::Lease,
    members::{Class, found},
    queue::Claim,
    rounding::{record_ttl, round_up},
    session::Session,
    timing::RETRY_TIMEOUT,
};
use crate::{
    backend::interface::{NewRecord, RecordKind},
    types::{
        Answer, LockParams, NodeFailure, NodeOutcome, NodeReport, NodeReports, Record, Retention,
        millis,
    },
};

/// How long etcd stores a record.
enum Storage {
    Leased(Duration),
    Permanent,
    /// The record is not stored, because its lease would last into the job's next period.
    Skipped,
}

pub(super) async fn read(
    claim: &Claim,
    kind: RecordKind,
    key: &str,
) -> Result<Option<Record>, NodeReports> {
    let reply = as_holder(claim, TxnOp::get(claim.session.keys.record(kind, key), None)).await?;
    let Some(stored) = found(&reply).next() else { return Ok(None) };
    let record = Record::parse(stored.value_str().unwrap_or_default(), Duration::MAX);
    if kind.is_state() {
        return Ok(Some(record));
    }

    // A record past its deadline counts as missing.
    let Some(deadline) = record.unix_ms else {
        return Ok(Some(record));
    };
    let remaining_ms = deadline.checked_sub(claim.session.clock.unix_ms());
    Ok(remaining_ms.map(|ms| Record { remaining: Duration::from_millis(ms), ..record }))
}

/// Stores a record for the job `key`, provided that `claim` still holds the job's lock.
///
/// A record that expires gets a lease of its own, so that it outlives the lock.
pub(super) async fn write(claim: &Claim, key: &str, record: &NewRecord) -> Result<(), NodeReports> {
    let Session { leases, keys, .. } = &*claim.session;
    let (storage, value) = encode(&claim.session, record);

    let mut operations = Vec::new();
    if is_periodic_completion(record) {
        // Completing a periodic job also deletes the record of its first attempt. That record would
        // otherwise outlive the completion record, whose TTL is rounded down.
        operations.push(TxnOp::delete(keys.record(RecordKind::FirstAttempt, key), None));
    }
    let put = |options| TxnOp::put(keys.record(record.kind(), key), value, options);
    let lease = match storage {
        Storage::Leased(ttl) => {
            let params = LockParams { ttl, renew_every: None, ..claim.lease.params };
            let lease = Lease::grant(leases, params, Class::Record, RETRY_TIMEOUT, None).await?;
            operations.push(put(Some(PutOptions::new().with_lease(lease.id()))));
            Some(lease)
        }
        Storage::Permanent => {
            operations.push(put(None));
            None
        }
        // The record is not stored, but the transaction still checks the lock.
        Storage::Skipped => None,
    };
    let written = as_holder(claim, TxnOp::txn(Txn::new().and_then(operations))).await;

    // Detach the lease, because dropping it would otherwise revoke it and delete the record. A
    // write without a reply may have stored the record too, so only a refused write skips this.
    let may_be_stored = match &written {
        Ok(_) => true,
        Err(nodes) => !nodes.iter().any(is_refusal),
    };
    if may_be_stored && let Some(lease) = lease {
        lease.detach();
    }
    written.map(drop)
}

/// Returns how long to store the record, and its value.
fn encode(session: &Session, record: &NewRecord) -> (Storage, String) {
    let Session { identity, clock, .. } = session;
    let with_deadline = |ttl: Duration| {
        let deadline = clock.unix_ms().saturating_add(millis(ttl));
        format!("{identity} {deadline}")
    };

    match *record {
        NewRecord::Completion { retention, elapsed } => {
            let storage = record_ttl(retention, elapsed).map_or(Storage::Skipped, Storage::Leased);
            // A periodic job's record must end before the next period. Others may outlast their retention.
            let value = if is_periodic_completion(record) {
                with_deadline(retention.ttl(elapsed).unwrap_or_default())
            } else {
                identity.clone()
            };
            (storage, value)
        }
        NewRecord::Timer { ttl, .. } => (Storage::Leased(round_up(ttl)), with_deadline(ttl)),
        // With a TTL, every run of the job would leave a long lease behind.
        NewRecord::History(ref history) => (Storage::Permanent, history.encode(identity)),
    }
}

fn is_periodic_completion(record: &NewRecord) -> bool {
    match record {
        NewRecord::Completion { retention, .. } => !matches!(retention, Retention::After(_)),
        NewRecord::Timer { .. } | NewRecord::History(_) => false,
    }
}

fn is_refusal(node: &NodeReport) -> bool {
    matches!(
        node.outcome,
        NodeOutcome::Answered(_) | NodeOutcome::Failed(NodeFailure::Unfit { .. })
    )
}

/// Applies an operation if the lock's key still exists. Otherwise signals the loss and fails.
async fn as_holder(claim: &Claim, operation: TxnOp) -> Result<TxnResponse, NodeReports> {
    let reply = claim.if_present(Class::Record, RETRY_TIMEOUT, operation).await?;
    if !reply.value.succeeded() {
        claim.lease.lose_key();
        return Err(reply.report(Answer::Missing));
    }
    Ok(reply.value)
}
