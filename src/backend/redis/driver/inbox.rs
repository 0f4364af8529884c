//! Collects the drivers' replies for one reader.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;

use crate::types::node::Outcome;

/// Up to this length, the buffer grows by one element at a time.
const FEW: usize = 4;

/// A single-consumer reply queue. Every held lock has one, so it allocates no buffer while empty,
/// whereas a channel would reserve dozens of slots.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    replies: Mutex<Vec<Reply>>,
    received: Notify,
}

/// The outcome of a call, with its round and node index.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) round: u64,
    pub(crate) index: usize,
    pub(crate) outcome: Outcome,
    /// For a hand-off, the time from the request to the start of the vote. Otherwise zero.
    pub(crate) later: Duration,
}

/// The destination of a call's outcome.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) round: u64,
    pub(crate) index: usize,
    pub(crate) to: Arc<Inbox>,
}

impl ReplyTo {
    /// Delivers the outcome. It is ignored if the round is over.
    pub(crate) fn send(self, outcome: Outcome) {
        self.send_later(outcome, Duration::ZERO);
    }

    /// Delivers a hand-off that occurred `later` than the request.
    pub(crate) fn send_later(self, outcome: Outcome, later: Duration) {
        let Self { round, index, to } = self;
        to.put(Reply { round, index, outcome, later });
    }
}

impl Inbox {
    fn put(&self, reply: Reply) {
        let mut replies = self.replies.lock().unwrap_or_else(PoisonError::into_inner);
        // Replies that arrive after the decision may stay here for as long as the lock is held.
        if replies.len() < FEW {
            replies.reserve_exact(1);
        }
        replies.push(reply);
        drop(replies);
        self.received.notify_one();
    }

    /// Removes and returns the replies received so far, in order.
    pub(crate) fn take(&self) -> Vec<Reply> {
        std::mem::take(&mut *self.replies.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits for at least one reply. Cancel safe.
    pub(crate) async fn wait(&self) -> Vec<Reply> {
        // A reader that always finds replies must not starve other tasks.
        tokio::task::consume_budget().await;
        loop {
            let replies = self.take();
            if !replies.is_empty() {
                return replies;
            }
            self.received.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::types::node::Answer;

    #[tokio::test]
    async fn cancelled_wait_loses_no_replies() {
        let inbox = Arc::new(Inbox::default());
        let send =
            |index| ReplyTo { round: 7, index, to: Arc::clone(&inbox) }.send(Ok(Answer::Done));
        let indices = |replies: Vec<Reply>| replies.iter().map(|r| r.index).collect::<Vec<_>>();
        assert!(inbox.wait().now_or_never().is_none());
        send(2);
        send(1);
        assert_eq!(indices(inbox.wait().await), [2, 1]);
        assert!(inbox.wait().now_or_never().is_none(), "read twice");
        let given_up = inbox.wait().now_or_never();
        assert!(given_up.is_none());
        let (read, ()) = tokio::join!(inbox.wait(), async { send(3) });
        assert_eq!(indices(read), [3]);
        assert!(indices(inbox.take()).is_empty());
    }
}
