//! Batches the reads of single keys, which share a connection with the renewals.
//!
//! Invariants:
//!
//! 1. The keys in flight are limited. A read counts until its reply, even if its caller has left.
//! 2. Reads are never shared, so none precedes its call.
//! 3. A read returns its share of the throttle by its deadline, even if the node is frozen.

use std::{collections::VecDeque, future::pending, pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout_at},
};

use crate::{
    backend::limits::throttle::Share,
    types::{Key, NodeFailure},
};

/// A smaller batch is not worth the upload of its script.
pub(super) const MIN_BATCH: usize = 16;
const MAX_BATCH: usize = 128;

/// A key's value and remaining TTL, if it exists.
pub(crate) type Reading = Result<Option<(String, Duration)>, NodeFailure>;

#[derive(Debug)]
pub(super) struct Read {
    pub(super) key: Key,
    reply_to: oneshot::Sender<Reading>,
    share: Option<Share>,
    pub(super) deadline: Instant,
    /// The read's place under the limit, from [`Reads::push`].
    permit: Option<OwnedSemaphorePermit>,
}

impl Read {
    pub(super) fn new(
        key: Key,
        reply_to: oneshot::Sender<Reading>,
        share: Option<Share>,
        deadline: Instant,
    ) -> Self {
        Self { key, reply_to, share, deadline, permit: None }
    }

    pub(super) fn answer(self, reading: Reading) {
        // The share lets the throttle admit another read, which must find room.
        drop(self.permit);
        if let Some(mut share) = self.share {
            share.measure(reading.as_ref().err());
        }
        // The caller may have been cancelled.
        self.reply_to.send(reading).ok();
    }
}

/// Awaits the `reply` to a command of `reads`, and upholds invariant 3.
pub(super) async fn await_reply<T>(reads: &mut [Read], reply: impl Future<Output = T>) -> T {
    let mut reply = pin!(reply);
    let Some(deadline) = reads.iter().map(|read| read.deadline).max() else { return reply.await };
    if let Ok(reply) = timeout_at(deadline, &mut reply).await {
        return reply;
    }

    for mut share in reads.iter_mut().filter_map(|read| read.share.take()) {
        share.timed_out();
    }
    reply.await
}

/// Dropping this ends a command. Sending reads on it repeats each of them as a plain read.
pub(super) type Finish = oneshot::Sender<Vec<Read>>;

struct Command {
    overdue_from: Instant,
    finished: oneshot::Receiver<Vec<Read>>,
}

/// A worker's reads.
pub(super) struct Reads {
    queued: VecDeque<Read>,
    /// The reads that must precede the unsent lock requests.
    pub(super) urgent: Vec<Read>,
    /// The oldest command is first.
    in_flight: VecDeque<Command>,
    permits: Arc<Semaphore>,
    max_keys: usize,
}

impl Reads {
    /// The throttle keeps a majority within `max_in_flight`. Only a slower node reaches twice that.
    pub(super) fn new(max_in_flight: usize) -> Self {
        let max_keys = max_in_flight.max(MAX_BATCH).saturating_mul(2).min(Semaphore::MAX_PERMITS);
        Self {
            queued: VecDeque::new(),
            urgent: Vec::new(),
            in_flight: VecDeque::new(),
            permits: Arc::new(Semaphore::new(max_keys)),
            max_keys,
        }
    }

    /// Queues a read for the next flush, or fails it at the limit.
    pub(super) fn push(&mut self, mut read: Read) {
        read.permit = Arc::clone(&self.permits).try_acquire_owned().ok();
        if read.permit.is_some() {
            self.queued.push_back(read);
        } else {
            read.answer(Err(NodeFailure::Overloaded { in_flight: self.max_keys }));
        }
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Takes the reads of the next command. Omits the cancelled ones.
    pub(super) fn take_next(&mut self) -> Vec<Read> {
        let size = self.queued.len().min(MAX_BATCH);
        self.queued.drain(..size).filter(|read| !read.reply_to.is_closed()).collect()
    }

    /// Makes the latest queued read of `key` urgent.
    pub(super) fn promote(&mut self, key: &Key) {
        if let Some(index) = self.queued.iter().rposition(|read| read.key == *key) {
            self.urgent.extend(self.queued.remove(index));
        }
    }

    pub(super) fn fail_queued(&mut self, failure: &NodeFailure) {
        for read in self.queued.drain(..) {
            read.answer(Err(failure.clone()));
        }
    }

    /// Tracks a command that is being sent.
    pub(super) fn start(&mut self, overdue_from: Instant) -> Finish {
        let (finish, finished) = oneshot::channel();
        self.in_flight.push_back(Command { overdue_from, finished });
        finish
    }

    /// When the oldest command shows that the node is unresponsive.
    pub(super) fn overdue_at(&self) -> Option<Instant> {
        Some(self.in_flight.front()?.overdue_from)
    }

    /// Waits for the oldest command to end, and returns the reads to repeat. Cancel safe.
    pub(super) async fn finished(&mut self) -> Vec<Read> {
        let Some(oldest) = self.in_flight.front_mut() else { return pending().await };
        let to_repeat = (&mut oldest.finished).await.unwrap_or_default();
        self.in_flight.pop_front();
        to_repeat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues a read, and returns its receiver unless it was refused.
    fn push(reads: &mut Reads) -> Option<oneshot::Receiver<Reading>> {
        let (reply_to, mut reply) = oneshot::channel();
        reads.push(Read::new(Key::new("r"), reply_to, None, Instant::now()));
        reply.try_recv().is_err().then_some(reply)
    }

    // The worker can handle the replies in another order than their commands.
    #[test]
    fn read_counts_until_its_own_reply() {
        let mut reads = Reads::new(MAX_BATCH);
        let callers: Vec<_> = (0..2 * MAX_BATCH).map(|_| push(&mut reads).unwrap()).collect();
        let (_older, _unfinished) = (reads.take_next(), reads.start(Instant::now()));
        let (newer, finish) = (reads.take_next(), reads.start(Instant::now()));
        drop(callers);
        assert!(push(&mut reads).is_none());

        for read in newer {
            read.answer(Ok(None));
        }
        drop(finish);
        let accepted = (0..2 * MAX_BATCH).filter_map(|_| push(&mut reads)).count();
        assert_eq!(accepted, MAX_BATCH);
    }

    #[test]
    fn any_limit_is_accepted() {
        assert!(push(&mut Reads::new(usize::MAX)).is_some());
    }
}
