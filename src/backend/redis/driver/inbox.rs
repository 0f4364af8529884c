//! Collects the drivers' replies for one reader.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Poll, Waker},
};

use crate::{
    backend::redis::safety::Reply,
    runtime::{Mutex, MutexGuard},
    types::{Answer, Outcome},
};

/// A single-consumer reply queue. Every held lock has one, so it allocates no buffer while empty,
/// whereas a channel would reserve dozens of slots.
#[derive(Debug, Default)]
pub(crate) struct Inbox(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    replies: Vec<Delivery>,
    reader: Option<Waker>,
    /// How many successful replies the reader is waiting for.
    wanted: usize,
}

impl State {
    fn is_ready(&self) -> bool {
        let is_success = |delivery: &Delivery| {
            matches!(delivery.reply.outcome(), Ok(Answer::Done | Answer::Counted(_)))
        };
        self.replies.len() >= self.wanted || !self.replies.iter().all(is_success)
    }
}

/// Up to this length, the buffer grows by one element at a time.
const FEW: usize = 4;

/// A reply, and the number of the round that awaits it.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) round: u64,
    pub(crate) reply: Reply,
    /// Whether the driver refuses this owner, because a request on a lost connection could still
    /// hand its vote to another waiter.
    pub(crate) is_in_doubt: bool,
}

/// The destination of a call's outcome.
#[derive(Clone, Debug)]
pub(crate) struct ReplyTo {
    round: u64,
    index: usize,
    to: Arc<Inbox>,
}

impl ReplyTo {
    /// Returns the destination for a reply of the node at `index`.
    pub(crate) fn new(to: &Arc<Inbox>, round: u64, index: usize) -> Self {
        Self { round, index, to: Arc::clone(to) }
    }

    /// Returns the node's index.
    pub(crate) fn index(&self) -> usize {
        self.index
    }

    /// Delivers an outcome that no lease records, such as that of a release.
    pub(super) fn send(self, outcome: Outcome) {
        let reply = Reply::unrecorded(self.index, outcome);
        self.deliver(reply);
    }

    /// Delivers the reply. It is ignored if the round is over.
    pub(crate) fn deliver(self, reply: Reply) {
        self.to.put(Delivery { round: self.round, reply, is_in_doubt: false });
    }

    /// Delivers the failure of an owner that [is in doubt](Delivery::is_in_doubt).
    pub(crate) fn deliver_in_doubt(self, reply: Reply) {
        self.to.put(Delivery { round: self.round, reply, is_in_doubt: true });
    }
}

impl Inbox {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn put(&self, reply: Delivery) {
        let mut state = self.state();
        // Replies that arrive after the decision may stay here for as long as the lock is held.
        if state.replies.len() < FEW {
            state.replies.reserve_exact(1);
        }
        state.replies.push(reply);

        let reader = if state.is_ready() { state.reader.take() } else { None };
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Removes and returns the replies received so far, in order.
    pub(crate) fn take(&self) -> Vec<Delivery> {
        mem::take(&mut self.state().replies)
    }

    /// Waits for `wanted` replies, or for any that is not a success. Cancel safe.
    ///
    /// If the task is woken for another reason, such as a timeout, this also returns fewer replies.
    pub(crate) async fn wait(&self, wanted: usize) -> Vec<Delivery> {
        // A reader that always finds replies must not starve other tasks.
        tokio::task::consume_budget().await;
        poll_fn(|context| {
            let state = &mut self.state();
            if !state.replies.is_empty() {
                state.reader = None;
                return Poll::Ready(mem::take(&mut state.replies));
            }

            state.replies.reserve_exact(wanted);
            state.reader = Some(context.waker().clone());
            state.wanted = wanted;
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::types::Answer;

    #[tokio::test]
    async fn cancelled_wait_loses_no_replies() {
        let inbox = Arc::new(Inbox::default());
        let send = |index| ReplyTo::new(&inbox, 7, index).send(Ok(Answer::Done));
        let indices =
            |replies: Vec<Delivery>| replies.iter().map(|r| r.reply.node()).collect::<Vec<_>>();
        assert!(inbox.wait(1).now_or_never().is_none());
        send(2);
        send(1);
        assert_eq!(indices(inbox.wait(1).await), [2, 1]);
        assert!(inbox.wait(1).now_or_never().is_none(), "read twice");
        let given_up = inbox.wait(1).now_or_never();
        assert!(given_up.is_none());
        let (read, ()) = tokio::join!(inbox.wait(1), async { send(3) });
        assert_eq!(indices(read), [3]);
        assert!(indices(inbox.take()).is_empty());
    }
}
