//! The timeouts and failures of calls that share a transaction.

use std::{collections::VecDeque, pin::pin, time::Duration};

use tokio::time::timeout;

use super::{REQUEST_TIMEOUT, Request};
use crate::{
    backend::postgres::{
        connection::{LOCK_TIMEOUT, Rows},
        sql::Bytea,
    },
    types::NodeFailure,
};

/// How long the connection for renewals is spared after a probe has timed out.
const PROBE_GRACE: Duration = Duration::from_secs(4);

/// The time limits of one transaction.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The longest timeout of its calls, at which they all fail.
    pub(super) timeout: Duration,
    /// The shortest timeout of the renewals that share it or are queued behind it.
    pub(super) renewal: Duration,
    /// When the connection for renewals is replaced even if no renewal is overdue.
    pub(super) replace_after: Duration,
}

impl Limits {
    pub(super) fn new(batch: &[Request], queued: &VecDeque<Request>) -> Self {
        let timeout =
            batch.iter().map(|request| request.call.timeout).max().unwrap_or(REQUEST_TIMEOUT);
        let renewal = batch.iter().chain(queued).map(renewal_limit).min().unwrap_or(Duration::MAX);
        let replace_after =
            if is_probe(batch) { timeout.saturating_add(PROBE_GRACE) } else { timeout };
        Self { timeout, renewal, replace_after }
    }
}

/// Waits for the transaction of `batch`, and times out `after` that long.
///
/// If the caller can interrupt the wait, the timeout only fails and removes the calls, and the transaction continues.
pub(super) async fn await_results(
    transaction: impl Future<Output = Result<Vec<Rows>, NodeFailure>>,
    batch: &mut Vec<Request>,
    after: Duration,
    can_interrupt: bool,
) -> Result<Vec<Rows>, NodeFailure> {
    let mut transaction = pin!(transaction);
    match timeout(after, &mut transaction).await {
        Ok(results) => results,
        Err(_) if can_interrupt => {
            fail_all(batch.drain(..), &NodeFailure::Timeout { after });
            transaction.await
        }
        Err(_) => Err(NodeFailure::Timeout { after }),
    }
}

pub(super) fn fail_all(requests: impl IntoIterator<Item = Request>, failure: &NodeFailure) {
    for request in requests {
        request.reply_to.send(Err(failure.clone())).ok();
    }
}

/// Whether no call concerns a lock.
pub(super) fn is_probe(batch: &[Request]) -> bool {
    batch.iter().all(|request| request.call.lock.is_none())
}

/// Whether the server may have committed the transaction, or may still do so.
pub(super) fn is_in_doubt(failure: &NodeFailure) -> bool {
    matches!(failure, NodeFailure::Timeout { .. } | NodeFailure::Disconnected { .. })
}

/// How long a request on the connection for renewals tolerates a transaction.
pub(super) fn renewal_limit(Request { call, .. }: &Request) -> Duration {
    if call.lock.is_some() { call.timeout } else { Duration::MAX }
}

/// Returns the lock that another transaction blocks, if the failure of `batch` identifies it.
pub(super) fn blocked_lock<'a>(batch: &'a [Request], failure: &NodeFailure) -> Option<&'a Bytea> {
    let lock = batch.first()?.call.lock.as_ref()?;
    let is_blocked =
        matches!(failure, NodeFailure::Rejected { message } if message == LOCK_TIMEOUT);
    let is_only_lock = batch.iter().all(|request| request.call.lock.as_ref() == Some(lock));
    (is_blocked && is_only_lock).then_some(lock)
}
