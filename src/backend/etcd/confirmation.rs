//! Confirms keep-alives with batched, linearizable reads.
//!
//! A keep-alive bypasses Raft and refers only to a lease. It also succeeds on a deposed leader, and after the lock's key
//! was deleted or lost in a restore. A renewal therefore takes three steps:
//!
//! 1. [`Lease::keep_alive`](super::lease::Lease::keep_alive) sends the keep-alive and notes the Raft term of the reply.
//! 2. After that reply, [`Reader::read`] reads the lock's key on any member.
//! 3. [`judge`] requires the key and the same term. No later leader had then taken over when the keep-alive was
//!    executed, and a leader that takes over afterwards restarts the TTL.
//!
//! That term must also be the lease's own, or the key is [transferred](super::transfer) instead.
//!
//! The terms are compared because the read may reach another member. Validity follows the TTL in
//! the keep-alive's reply. Concurrent renewals share a transaction of up to 64 reads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use etcd_client::{KeyValue, ResponseHeader, Txn, TxnOp, TxnResponse};
use futures::{
    StreamExt,
    future::{BoxFuture, join, join_all},
    stream,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{
    members::{Class, Members, Outcome, found},
    readers::is_revoked_reader,
};
use crate::types::{NodeFailure, NodeOutcome, NodeReports};

/// Half of etcd's default `--max-txn-ops`.
const BATCH_SIZE: usize = 64;
/// The message for a transaction that exceeds `--max-txn-ops`.
const TOO_MANY_OPS: &str = "too many operations";
/// Enough for all concurrent renewals. Reads accumulate into a batch while this many are in flight.
const CONCURRENT_BATCHES: usize = 4;

/// Protobuf decodes a missing term as zero, and Raft terms start at one.
const NO_TERM: u64 = 0;

/// The result of a linearizable read of one key.
#[derive(Clone, Copy)]
pub(super) struct Observation {
    raft_term: u64,
    /// `None` if the key does not exist, or is a revoked reader's.
    create_revision: Option<i64>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    Confirmed,
    KeyIsGone,
    /// The keep-alive may have reached a deposed leader: the terms differ or are missing.
    TermChanged,
}

/// Judges a keep-alive from `raft_term` by a later read. `revision` is the key's create revision, if it was created.
pub(super) fn judge(raft_term: u64, revision: Option<i64>, read: Observation) -> Verdict {
    if revision.is_some() && read.create_revision != revision {
        Verdict::KeyIsGone
    } else if read.raft_term == raft_term && raft_term != NO_TERM {
        Verdict::Confirmed
    } else {
        Verdict::TermChanged
    }
}

/// Combines concurrent reads into transactions.
pub(super) struct Reader {
    members: Arc<Members>,
    reads: mpsc::UnboundedSender<Read>,
}

struct Read {
    key: String,
    retry_for: Duration,
    reply: oneshot::Sender<Outcome<Observation>>,
}

impl Reader {
    pub(super) fn start(members: Arc<Members>) -> Self {
        let (reads, mut receiver) = mpsc::unbounded_channel();
        let batches = stream::poll_fn(move |cx| receiver.poll_recv(cx)).ready_chunks(BATCH_SIZE);
        let shared = Arc::clone(&members);
        let max_batch_size = Arc::new(AtomicUsize::new(BATCH_SIZE));
        members.dispatcher.submit(batches.for_each_concurrent(CONCURRENT_BATCHES, move |batch| {
            let members = Arc::clone(&shared);
            let max_batch_size = Arc::clone(&max_batch_size);
            async move { read_split(&members, &max_batch_size, batch).await }
        }));
        Self { members, reads }
    }

    /// Reads `key` with a request that is sent after this call, and retried for up to `retry_for`.
    pub(super) async fn read(&self, key: &str, retry_for: Duration) -> Outcome<Observation> {
        let (reply, receiver) = oneshot::channel();
        self.reads.send(Read { key: key.to_owned(), retry_for, reply }).ok();
        // The batch may wait for others, or contain a read with a longer `retry_for`.
        let after = retry_for.saturating_add(self.members.round());
        match timeout(after, receiver).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(self.members.report(&NodeFailure::ShutDown)),
            Err(_) => Err(self.members.report(&NodeFailure::Timeout { after })),
        }
    }
}

/// Halves a batch until it has at most `max_batch_size` reads.
fn read_split<'a>(
    members: &'a Arc<Members>,
    max_batch_size: &'a AtomicUsize,
    mut batch: Vec<Read>,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if batch.len() <= max_batch_size.load(Ordering::Relaxed) {
            return read_batch(members, max_batch_size, batch).await;
        }
        let rest = batch.split_off(batch.len() / 2);
        join(read_split(members, max_batch_size, batch), read_split(members, max_batch_size, rest))
            .await;
    })
}

/// Reads a batch in one transaction, and sends each caller the result for its key.
///
/// If the server refuses the transaction as too large, lowers `max_batch_size` and retries in halves.
async fn read_batch(members: &Arc<Members>, max_batch_size: &AtomicUsize, mut batch: Vec<Read>) {
    let retry_for = batch.iter().map(|read| read.retry_for).max().unwrap_or_default();
    let get = |read: &Read| TxnOp::get(&*read.key, None);
    let txn = Txn::new().and_then(batch.iter().map(get).collect::<Vec<_>>());

    // The request is cancelled once all its callers are gone.
    let outcome = tokio::select! {
        biased;
        _ = join_all(batch.iter_mut().map(|read| read.reply.closed())) => return,
        outcome = members.txn(Class::Renew, retry_for, txn) => outcome,
    };
    if batch.len() > 1 && outcome.as_ref().is_err_and(is_too_large) {
        max_batch_size.fetch_min(batch.len() / 2, Ordering::Relaxed);
        return read_split(members, max_batch_size, batch).await;
    }

    reply_to_callers(batch, &outcome);
}

/// Sends each caller the observation of its key, or the failures of the whole transaction.
fn reply_to_callers(batch: Vec<Read>, outcome: &Outcome<TxnResponse>) {
    let keys: Vec<_> = outcome.iter().flat_map(|response| found(&response.value)).collect();
    for Read { key, reply, .. } in batch {
        let stored = keys.iter().find(|stored| stored.key() == key.as_bytes());
        let observed = match outcome {
            Ok(response) => Ok(response.with(Observation {
                raft_term: raft_term(response.value.header()),
                create_revision: stored
                    .filter(|key| !is_revoked_reader(key))
                    .map(KeyValue::create_revision),
            })),
            Err(failures) => Err(failures.clone()),
        };
        reply.send(observed).ok();
    }
}

pub(super) fn is_too_large(failures: &NodeReports) -> bool {
    failures.iter().any(|report| {
        matches!(&report.outcome, NodeOutcome::Failed(NodeFailure::Unfit { reason }) if reason.contains(TOO_MANY_OPS))
    })
}

pub(super) fn raft_term(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(NO_TERM, ResponseHeader::raft_term)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_needs_the_original_key_and_the_same_term() {
        for (revision, raft_term, create_revision, expected) in [
            (Some(7), 2, Some(7), Verdict::Confirmed),
            (Some(7), 3, Some(7), Verdict::TermChanged),
            (Some(7), 1, Some(7), Verdict::TermChanged),
            (Some(7), 2, None, Verdict::KeyIsGone),
            (Some(7), 3, None, Verdict::KeyIsGone),
            (Some(7), 2, Some(8), Verdict::KeyIsGone),
            (None, 2, None, Verdict::Confirmed),
            (None, 3, None, Verdict::TermChanged),
        ] {
            assert_eq!(judge(2, revision, Observation { raft_term, create_revision }), expected);
        }
    }

    #[test]
    fn missing_terms_confirm_nothing() {
        let read = Observation { raft_term: raft_term(None), create_revision: Some(7) };
        assert_eq!(judge(raft_term(None), Some(7), read), Verdict::TermChanged);
    }
}
