//! Queues and batches the reads of single keys, which share a connection with the renewals.
//!
//! Invariants:
//!
//! 1. The keys in flight are limited. A read counts until its reply, even if its caller has left.
//! 2. Reads are never shared, so none precedes its call.
//! 3. The worker advances the queue, so a caller that is not being polled delays no other.
//! 4. A timeout measures the node, and not the queue: it counts from the call or from the sending
//!    of the oldest unanswered read, whichever is later.

use std::{collections::VecDeque, future::pending, sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use crate::{
    runtime::Mutex,
    types::{Key, NodeFailure},
};

/// The limit on the keys in flight for a plain read, which costs as much as many keys of a batch.
/// The reads that repeat a rejected batch keep that batch's share of the higher limit.
const MAX_PLAIN: usize = 64;
/// A smaller batch is not worth the upload of its script.
pub(super) const MIN_BATCH: usize = 16;
const MAX_BATCH: usize = 128;
/// How long a caller waits for a node that is busy with the client's other reads.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(5);

/// A key's value and remaining TTL, if it exists.
pub(crate) type Reading = Result<Option<(String, Duration)>, NodeFailure>;

#[derive(Debug)]
pub(super) struct Read {
    pub(super) key: Key,
    pub(super) reply_to: oneshot::Sender<Reading>,
}

impl Read {
    pub(super) fn answer(self, reading: Reading) {
        // The caller may have been cancelled.
        self.reply_to.send(reading).ok();
    }
}

/// Dropping this ends a command. Sending reads on it repeats each of them as a plain read.
pub(super) type Finish = oneshot::Sender<Vec<Read>>;

struct Command {
    keys: usize,
    sent: Instant,
    finished: oneshot::Receiver<Vec<Read>>,
}

/// A worker's reads.
pub(super) struct Reads {
    queued: VecDeque<Read>,
    /// The reads that must precede the unsent lock requests, whose limit also bounds them.
    pub(super) urgent: Vec<Read>,
    /// The oldest command is first.
    in_flight: VecDeque<Command>,
    keys_in_flight: usize,
    pub(super) progress: Arc<Progress>,
}

impl Reads {
    pub(super) fn new(max_in_flight: usize) -> Self {
        let max_keys = max_in_flight.max(MAX_BATCH);
        Self {
            queued: VecDeque::new(),
            urgent: Vec::new(),
            in_flight: VecDeque::new(),
            keys_in_flight: 0,
            progress: Arc::new(Progress { max_keys, oldest_sent: Mutex::new(Instant::now()) }),
        }
    }

    pub(super) fn push(&mut self, read: Read) {
        self.queued.push_back(read);
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Takes the reads of the next command, if there is room for it. Omits the cancelled ones.
    pub(super) fn take_next(&mut self) -> Option<Vec<Read>> {
        let size = next_size(self.queued.len(), self.keys_in_flight, self.progress.max_keys)?;
        let reads = self.queued.drain(..size).filter(|read| !read.reply_to.is_closed()).collect();
        if self.queued.is_empty() {
            self.queued.shrink_to(MAX_BATCH);
        }
        Some(reads)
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

    /// Counts a command that is being sent.
    pub(super) fn start(&mut self, keys: usize) -> Finish {
        let (finish, finished) = oneshot::channel();
        self.in_flight.push_back(Command { keys, sent: Instant::now(), finished });
        self.keys_in_flight = self.keys_in_flight.saturating_add(keys);
        self.publish_progress();
        finish
    }

    /// Waits for the oldest command to end, and returns the reads to repeat. Cancel safe.
    pub(super) async fn finished(&mut self) -> Vec<Read> {
        let Some(oldest) = self.in_flight.front_mut() else { return pending().await };
        let to_repeat = (&mut oldest.finished).await.unwrap_or_default();

        self.keys_in_flight = self.keys_in_flight.saturating_sub(oldest.keys);
        self.in_flight.pop_front();
        self.publish_progress();
        to_repeat
    }

    fn publish_progress(&self) {
        if let Some(oldest) = self.in_flight.front() {
            *self.progress.oldest_sent.lock() = oldest.sent;
        }
    }
}

/// Returns the number of keys for the next command, or `None` if it must wait.
fn next_size(queued: usize, in_flight: usize, max_keys: usize) -> Option<usize> {
    let (size, limit) = match queued {
        0 => return None,
        1..MIN_BATCH => (1, MAX_PLAIN),
        _ => (queued.min(MAX_BATCH), max_keys),
    };
    (in_flight.saturating_add(size) <= limit).then_some(size)
}

/// Shows callers whether the node keeps answering reads.
#[derive(Debug)]
pub(super) struct Progress {
    max_keys: usize,
    /// When the oldest command in flight was sent, or else the last one.
    oldest_sent: Mutex<Instant>,
}

impl Progress {
    /// Waits for the `reply` to a read that has just been queued. See invariant 4 for `limit`.
    pub(super) async fn wait(
        &self,
        mut reply: oneshot::Receiver<Reading>,
        limit: Duration,
    ) -> Reading {
        let called = Instant::now();
        let mut left = limit;
        loop {
            if let Ok(reply) = timeout(left, &mut reply).await {
                // A read that the driver has dropped with its connection counts as unanswered.
                return reply.unwrap_or(Err(NodeFailure::Timeout { after: limit }));
            }

            left = limit.saturating_sub(self.oldest_sent.lock().elapsed());
            if left.is_zero() {
                return Err(NodeFailure::Timeout { after: limit });
            }
            if called.elapsed() >= MAX_QUEUE_TIME.saturating_add(limit) {
                return Err(NodeFailure::Overloaded { in_flight: self.max_keys });
            }
        }
    }
}
