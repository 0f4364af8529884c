//! Where the answers of the lanes come together until they are read.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;

use crate::types::node::Outcome;

/// Up to this many replies, the list grows one by one.
const FEW: usize = 4;

/// Takes in the answers to one reader. It takes no room while it is empty, where a channel would keep
/// some for dozens of answers: every held lock has one.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    replies: Mutex<Vec<Reply>>,
    received: Notify,
}

/// The outcome of a call, with where it belongs.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) round: u64,
    pub(crate) index: usize,
    pub(crate) outcome: Outcome,
    /// How much later than the question it counts: it was handed over.
    pub(crate) later: Duration,
}

/// Where the outcome of a call goes: to the place of this node in a round.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) round: u64,
    pub(crate) index: usize,
    pub(crate) to: Arc<Inbox>,
}

impl ReplyTo {
    /// The round may be over; then nobody wants to know.
    pub(crate) fn send(self, outcome: Outcome) {
        self.send_later(outcome, Duration::ZERO);
    }

    /// The same for a lock that was handed over `later` than the question.
    pub(crate) fn send_later(self, outcome: Outcome, later: Duration) {
        let Self { round, index, to } = self;
        to.put(Reply { round, index, outcome, later });
    }
}

impl Inbox {
    fn put(&self, reply: Reply) {
        let mut replies = self.replies.lock().unwrap_or_else(PoisonError::into_inner);
        // What comes after the decision of a round may lie here for as long as its lock is held.
        if replies.len() < FEW {
            replies.reserve_exact(1);
        }
        replies.push(reply);
        drop(replies);
        self.received.notify_one();
    }

    /// What has come by now, in order.
    pub(crate) fn take(&self) -> Vec<Reply> {
        std::mem::take(&mut *self.replies.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits until something has come. Cancel safe.
    pub(crate) async fn wait(&self) -> Vec<Reply> {
        // A reader that always finds something has to let other tasks run.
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
    async fn answers_are_read_once_and_in_order_also_by_a_reader_that_gave_up_before() {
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
