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
    backend::{
        interface::{NewRecord, RecordKind},
        metrics::Reason,
    },
    types::{
        Answer, LockParams, NodeFailure, NodeOutcome, NodeReport, NodeReports, Record, Retention,
        millis,
    },
};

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
    let Session { leases, keys, identity, clock, .. } = &*claim.session;
    let with_deadline = |ttl: Duration| {
        let deadline = clock.unix_ms().saturating_add(millis(ttl));
        format!("{identity} {deadline}")
    };

    let mut operations = Vec::new();
    let (ttl, value) = match *record {
        // This record may last longer than its retention, so it needs no deadline.
        NewRecord::Completion { retention: retention @ Retention::After(_), elapsed } => {
            (record_ttl(retention, elapsed), identity.clone())
        }
        // A periodic job's record (`Period` or `Retry`) must end before the next period.
        NewRecord::Completion { retention, elapsed } => {
            // Delete the record of the first attempt. It would outlive the completion record, whose
            // TTL is rounded down.
            operations.push(TxnOp::delete(keys.record(RecordKind::FirstAttempt, key), None));
            (
                record_ttl(retention, elapsed),
                with_deadline(retention.ttl(elapsed).unwrap_or_default()),
            )
        }
        NewRecord::Timer { ttl, .. } => (Some(round_up(ttl)), with_deadline(ttl)),
        // A history has no TTL, because every run of the job would leave a long lease behind.
        NewRecord::History(ref history) => (None, history.encode(identity)),
    };

    // Without a `ttl`, a history is stored permanently, but a completion record is skipped: its
    // lease would last into the next period. The transaction checks the lock in either case.
    let mut lease = None;
    if let Some(ttl) = ttl {
        let params = LockParams { ttl, renew_every: None, ..claim.lease.params };
        lease = Some(Lease::grant(leases, params, Class::Record, RETRY_TIMEOUT).await?);
    }
    if lease.is_some() || record.kind() == RecordKind::History {
        let options = lease.as_ref().map(|lease| PutOptions::new().with_lease(lease.id));
        operations.push(TxnOp::put(keys.record(record.kind(), key), value, options));
    }
    let written = as_holder(claim, TxnOp::txn(Txn::new().and_then(operations))).await;

    // Detach the lease, because dropping it would otherwise revoke it and delete the record. A
    // write without a reply may have stored the record too, so only a refused write skips this.
    let was_refused = written.as_ref().is_err_and(|nodes| nodes.iter().any(is_refusal));
    if !was_refused {
        if let Some(lease) = lease {
            lease.detach();
        }
    }
    written.map(drop)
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
        claim.lease.lose(Reason::Gone);
        return Err(reply.report(Answer::Missing));
    }
    Ok(reply.value)
}
