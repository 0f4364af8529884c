//! The periodic reads of many jobs or locks.
//!
//! A transaction names each key, because a range would also return the keys of all other clients.

use std::{sync::atomic::Ordering, time::Duration};

use etcd_client::{GetOptions, KeyValue, SortOrder, Txn, TxnOp, TxnOpResponse};

use super::{
    confirmation::is_too_large, queue::sorted_range, readers::is_reader, session::Session,
};
use crate::{
    backend::{
        batches::{Read, ReadFailed, by_job, read_in_batches, state_keys},
        interface::{PolledLock, States},
    },
    types::Record,
};

/// etcd's default `--max-txn-ops`.
const BATCH_SIZE: usize = 128;

impl Session {
    pub(super) async fn poll_jobs(&self, names: &[String]) -> Vec<Option<States>> {
        let reads = state_keys(names, |kind, name| TxnOp::get(self.keys.record(kind, name), None));
        let parse =
            |key: KeyValue| Record::parse(key.value_str().unwrap_or_default(), Duration::MAX);
        by_job(self.first_keys(&reads).await.into_iter().map(|key| Ok(key?.map(parse))))
    }

    /// Omits the remaining times, because etcd needs a request for each lease.
    pub(super) async fn poll_locks(&self, names: &[String]) -> Vec<Option<PolledLock>> {
        let first = |name: &String| {
            let options = GetOptions::new().with_limit(1);
            sorted_range(&self.keys.queue(name), options, SortOrder::Ascend)
        };
        let reads: Vec<_> = names.iter().map(first).collect();

        let describe = |key: Option<KeyValue>| match key.filter(|key| !is_reader(key)) {
            Some(key) => PolledLock {
                owner: Some(String::from_utf8_lossy(key.key()).into_owned()),
                remaining: None,
            },
            None => PolledLock::of(None),
        };
        self.first_keys(&reads).await.into_iter().map(|key| key.ok().map(describe)).collect()
    }

    /// Returns the first key that each read finds. Halves the transactions until etcd accepts them.
    async fn first_keys(&self, reads: &[TxnOp]) -> Vec<Read<KeyValue>> {
        let max_size = || (self.refused_reads.load(Ordering::Relaxed) / 2).min(BATCH_SIZE);
        loop {
            let size = max_size();
            let keys = read_in_batches(reads, size, |batch| self.read_batch(batch)).await;
            if max_size() == size {
                return keys;
            }
        }
    }

    async fn read_batch(&self, reads: &[TxnOp]) -> Result<Vec<Option<KeyValue>>, ReadFailed> {
        let reply = self.execute(Txn::new().and_then(reads)).await;
        if reply.as_ref().is_err_and(is_too_large) {
            self.refused_reads.fetch_min(reads.len(), Ordering::Relaxed);
        }

        let first = |response: TxnOpResponse| match response {
            TxnOpResponse::Get(mut found) => Ok(found.take_kvs().into_iter().next()),
            TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => {
                Err(ReadFailed)
            }
        };
        reply.or(Err(ReadFailed))?.value.op_responses().into_iter().map(first).collect()
    }
}
