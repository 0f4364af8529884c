//! Withholds the replies of a Sentinel or Cluster master until it is confirmed to still be the master.
//!
//! 1. A reply [joins](Confirmations::deliver) the next group, whose check has not started.
//! 2. The check [starts](Confirmations::start_next), and later replies form a new group. Every check
//!    therefore starts after all the replies that it confirms.
//! 3. Each reply is delivered with the result of the check, or times out at its own deadline.
//!
//! At most [`MAX_CONFIRMATIONS`] checks run at once.

use std::{cmp::Reverse, time::Duration};

use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::connection::Connection;
use crate::{runtime::FutureSet, types::NodeFailure};

/// The limit on concurrent master confirmations. With a limit of one, a reply that arrives just
/// after a confirmation starts would wait for two round trips.
const MAX_CONFIRMATIONS: usize = 2;

/// A successful reply that is awaiting master confirmation.
struct Unconfirmed {
    /// When the wait for confirmation times out.
    deadline: Instant,
    /// The duration to report in the timeout error.
    after: Duration,
    notify: Box<dyn FnOnce(Result<(), NodeFailure>) + Send>,
}

impl Unconfirmed {
    fn time_out(self) {
        (self.notify)(Err(NodeFailure::Timeout { after: self.after }));
    }
}

/// A check that the node is still the master.
type Check = BoxFuture<'static, Result<(), NodeFailure>>;

/// The replies that share one check.
struct Group {
    check: Check,
    replies: Vec<Unconfirmed>,
}

#[derive(Default)]
pub(super) struct Confirmations {
    next: Option<Group>,
    running: FutureSet<()>,
}

impl Confirmations {
    pub(super) fn is_empty(&self) -> bool {
        self.next.is_none() && self.running.is_empty()
    }

    /// Calls `notify` with the result of the next check, or at once if the node needs none.
    ///
    /// At the `deadline`, it instead reports a timeout with the duration `after`.
    pub(super) fn deliver(
        &mut self,
        connection: &Connection,
        deadline: Instant,
        after: Duration,
        notify: impl FnOnce(Result<(), NodeFailure>) + Send + 'static,
    ) {
        if self.next.is_none() {
            let Connection::Open { link, .. } = connection else {
                let cause = "the connection was lost before the master was confirmed".to_owned();
                return notify(Err(NodeFailure::Disconnected { cause }));
            };
            let Some(check) = link.confirmed() else { return notify(Ok(())) };
            self.next = Some(Group { check, replies: Vec::new() });
        }
        if let Some(group) = &mut self.next {
            group.replies.push(Unconfirmed { deadline, after, notify: Box::new(notify) });
        }
    }

    /// Starts the check of the next group, if the limit allows it.
    pub(super) fn start_next(&mut self) {
        debug_assert!(self.running.len() <= MAX_CONFIRMATIONS);
        if self.running.len() >= MAX_CONFIRMATIONS {
            return;
        }
        let Some(Group { mut check, mut replies }) = self.next.take() else { return };

        // The reply with the earliest deadline is popped first.
        replies.sort_by_key(|reply| Reverse(reply.deadline));
        self.running.push(async move {
            while let Some(earliest) = replies.pop() {
                let Ok(result) = timeout_at(earliest.deadline, &mut check).await else {
                    earliest.time_out();
                    continue;
                };
                (earliest.notify)(result.clone());
                for reply in replies.drain(..) {
                    (reply.notify)(result.clone());
                }
            }
        });
    }

    /// Waits until a running check has delivered all its replies. Cancel safe.
    pub(super) fn finished(&mut self) -> impl Future<Output = ()> {
        self.running.next()
    }

    /// Returns the deadlines of the replies whose check has not started.
    pub(super) fn deadlines(&self) -> impl Iterator<Item = Instant> {
        self.next.iter().flat_map(|group| &group.replies).map(|reply| reply.deadline)
    }

    /// Fails the replies whose deadline has passed before their check could start.
    pub(super) fn expire(&mut self, now: Instant) {
        let Some(group) = &mut self.next else { return };
        for reply in std::mem::take(&mut group.replies) {
            if reply.deadline <= now {
                reply.time_out();
            } else {
                group.replies.push(reply);
            }
        }
    }
}
