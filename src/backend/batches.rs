//! Splits a periodic read of many names into requests of bounded size.

use futures::{FutureExt, StreamExt, stream};

use super::interface::{RecordKind, States};
use crate::types::Record;

/// Keeps a read of many names short on a slow link, without crowding out other requests.
const CONCURRENT_BATCHES: usize = 4;

/// A request has failed, so it is unknown whether its entries exist.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadFailed;

/// The result of reading one entry, which may not exist.
pub(super) type Read<T> = Result<Option<T>, ReadFailed>;

/// Reads up to `size` items at a time, and returns one result for each. A batch that fails does not
/// affect the others.
pub(super) async fn read_in_batches<'a, I, T, F: Future<Output = Result<Vec<T>, ReadFailed>>>(
    items: &'a [I],
    size: usize,
    read: impl Fn(&'a [I]) -> F,
) -> Vec<Result<T, ReadFailed>> {
    let mut reads = Vec::new();
    for batch in items.chunks(size.max(1)) {
        let len = batch.len();
        reads.push(read(batch).map(move |results| {
            let mut results: Vec<_> = results.into_iter().flatten().map(Ok).collect();
            results.resize_with(len, || Err(ReadFailed));
            results
        }));
    }
    stream::iter(reads).buffered(CONCURRENT_BATCHES).concat().await
}

/// Returns the keys of all histories, then of all pauses, and then of all triggers.
pub(super) fn state_keys<K>(names: &[String], key: impl Fn(RecordKind, &str) -> K) -> Vec<K> {
    let key = &key;
    let of_kind = |kind: RecordKind| names.iter().map(move |name| key(kind, name));
    RecordKind::STATES.into_iter().flat_map(of_kind).collect()
}

/// Groups the reads of [`state_keys`] by job. A job needs all of its reads to succeed.
pub(super) fn by_job(reads: impl IntoIterator<Item = Read<Record>>) -> Vec<Option<States>> {
    let mut histories = Vec::from_iter(reads);
    let jobs = histories.len() / 3;
    let mut pauses = histories.split_off(jobs);
    let triggers = pauses.split_off(jobs);
    let all = histories.into_iter().zip(pauses).zip(triggers);
    all.map(|((history, pause), trigger)| Some([history.ok()?, pause.ok()?, trigger.ok()?]))
        .collect()
}
