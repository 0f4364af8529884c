//! One task per node, which alone talks to it.
//!
//! Rounds come and go, and futures are dropped at any point; what is owed to a node outlives them.
//! So each node has a lane: a queue with one worker that keeps the connection, the calls in flight
//! and the releases that the node has not answered. A round only puts requests into the queue, which
//! never waits, works outside a runtime, and cannot be half done.
//!
//! Invariants:
//!
//! 1. A release goes out after every acquire of the same owner that was put into the queue before.
//! 2. A release stays owed until the node has answered it, over any number of connections.
//! 3. No vote is sent on a connection before the node has answered every release that was owed when
//!    the connection was made or came back to life, or that it rejected. This bounds what can pile up
//!    on a node that flaps. Background renewals are exempt, because they add no release.
//! 4. A vote is answered exactly once and in time, also when its connection is lost, and at once by a
//!    node that is known not to answer. Only a renewal can also receive a late reply from a replaced connection.
//! 5. At most `max_in_flight` requests of each class are queued or in flight ([`Class`]).
//!
//! What is asked for at the same time goes to the node as one command. That changes neither the order nor
//! what each operation does, and a call ends in its own time ([`batch`], [`in_flight`]).

pub(crate) mod legacy;
mod inbox;
mod pending_releases;
mod batch;
mod unanswered;
mod in_flight;
mod admission;
mod connection;
mod waiters;
mod worker;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
    time::Instant,
};

use self::legacy::LegacyYield;
use super::{
    admission::registry::NodeRegistry,
    protocol::{Node, Operation},
};
use crate::{
    backend::{
        capacity::{Class, Permit},
        status::{Snapshot, StatusReceiver},
    },
    runtime::{clock::due_after, rng::RandomSource, spawn::Spawner},
    types::{
        node::{NodeFailure, NodeName},
        options::LONGEST_NODE_TIMEOUT,
        resource::Key,
        validity::ClockDrift,
    },
};

pub(crate) use self::{
    inbox::{Inbox, Reply, ReplyTo},
    pending_releases::Release,
};

/// The bounds of the silence after which a node seems frozen, whatever the node timeout is.
const MIN_UNRESPONSIVE_AFTER: Duration = Duration::from_millis(100);
const MAX_UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Request {
    Lock {
        operation: Operation,
        timeout: Duration,
        deadline: Instant,
        reply_to: ReplyTo,
        permit: Permit,
    },
    Release {
        release: Release,
        reply_to: Option<ReplyTo>,
    },
    /// Who has a lock, and for how long at least.
    Holder {
        key: Key,
        notification: oneshot::Sender<Option<(String, Duration)>>,
    },
    ShutDown {
        undelivered: oneshot::Sender<usize>,
    },
}

/// What the lanes of one `Locker` have in common.
#[derive(Clone, Debug)]
pub(crate) struct Common {
    /// How many votes may be on their way to a node.
    max_in_flight: usize,
    /// A node that is silent for longer than this seems frozen.
    unresponsive_after: Duration,
    /// The same for a release: the node timeout of a lock with a long ttl may be longer.
    release_timeout: Duration,
    drift: ClockDrift,
    legacy_yield: Arc<LegacyYield>,
    random: RandomSource,
}

impl Common {
    /// The silence that is allowed follows the `Locker`'s node timeout, and not that of one caller. So a caller in
    /// a hurry does not take a healthy node that is far away from the others.
    pub(crate) fn new(
        max_in_flight: usize,
        node_timeout: Duration,
        drift: ClockDrift,
        legacy_yield: &Arc<LegacyYield>,
        random: &RandomSource,
    ) -> Self {
        let unresponsive_after = node_timeout.clamp(MIN_UNRESPONSIVE_AFTER, MAX_UNRESPONSIVE_AFTER);
        let release_timeout = node_timeout.max(LONGEST_NODE_TIMEOUT);
        let (legacy_yield, random) = (Arc::clone(legacy_yield), random.clone());
        Self { max_in_flight, unresponsive_after, release_timeout, drift, legacy_yield, random }
    }
}

/// The handle of a node's lane. The worker ends after the last handle and what it owes.
#[derive(Debug)]
pub(crate) struct NodeDriver {
    requests: mpsc::UnboundedSender<Request>,
    view: StatusReceiver,
}

impl NodeDriver {
    /// Starts the lane of `node`. The task ends by itself; see [`NodeDriver`].
    pub(crate) fn start<N: Node>(
        node: Arc<N>,
        common: &Common,
        registry: &Arc<NodeRegistry>,
        index: usize,
        spawner: &Spawner,
    ) -> (Self, JoinHandle<()>) {
        let (requests, queue) = mpsc::unbounded_channel();
        let (status_sender, snapshot) = watch::channel(Snapshot::new());
        let pending_count = Arc::new(AtomicUsize::new(0));
        let view = StatusReceiver {
            name: node.name().clone(),
            in_flight: Arc::default(),
            max_in_flight: common.max_in_flight,
            pending_count: Arc::clone(&pending_count),
            snapshot,
        };
        let admission = admission::Admission::new(Arc::clone(registry), index);
        let worker = worker::Worker::new(
            node,
            queue,
            common.clone(),
            status_sender,
            pending_count,
            admission,
        );
        let task = spawner.spawn(worker.run());
        (Self { requests, view }, task)
    }

    pub(crate) fn name(&self) -> &NodeName {
        &self.view.name
    }

    pub(crate) fn acquires_in_flight(&self) -> usize {
        self.view.in_flight.counter(Class::Acquire).load(Ordering::Relaxed)
    }

    /// Whether the driver has stopped accepting requests, after a shutdown or with its runtime.
    pub(crate) fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Puts a vote into the queue. It is answered in any case, at once if it cannot be sent.
    ///
    /// A node that is known not to answer is not even queued for: a round that is dropped at once then
    /// knows already that it has nothing to take back there.
    pub(crate) fn request(&self, operation: Operation, timeout: Duration, reply_to: ReplyTo) {
        let is_acquire: bool = matches!(operation, Operation::Acquire { .. });
        let class = if is_acquire { Class::Acquire } else { Class::Holder };
        self.submit(operation, class, timeout, reply_to);
    }

    /// Queues a background renewal, whose reply is awaited for `timeout`.
    ///
    /// Unlike a vote, it is also sent to an unresponsive node: the node may only be slow, and no caller is waiting.
    pub(crate) fn renew(&self, operation: Operation, timeout: Duration, reply_to: ReplyTo) {
        self.submit(operation, Class::Renewal, timeout, reply_to);
    }

    fn submit(&self, operation: Operation, class: Class, timeout: Duration, reply_to: ReplyTo) {
        let StatusReceiver { in_flight, max_in_flight, snapshot, .. } = &self.view;
        // The lane may have ended with its runtime. Then its last state stays.
        if self.requests.is_closed() {
            reply_to.send(Err(NodeFailure::ShutDown));
            return;
        }
        if let Some(unavailable) = snapshot.borrow().unavailable(operation.is_grant(), class) {
            reply_to.send(Err(unavailable));
            return;
        }
        let Some(permit) = Permit::take(in_flight, class, *max_in_flight) else {
            reply_to.send(Err(NodeFailure::Overloaded { in_flight: *max_in_flight }));
            return;
        };
        let deadline = due_after(timeout);
        self.put(Request::Lock { operation, timeout, deadline, reply_to, permit });
    }

    /// Owes a release to the node. Never waits, never fails: after a shutdown the ttl does it.
    ///
    /// A node that cannot be asked now is reported at once. Otherwise the answer is reported when it comes, so the
    /// round has to bound its wait.
    pub(crate) fn release(&self, release: Release, reply_to: Option<ReplyTo>) {
        self.put(Request::Release { release, reply_to });
    }

    /// Who has the lock there, and for how long at least. An error where the node does not say.
    pub(crate) fn holder(&self, key: Key) -> oneshot::Receiver<Option<(String, Duration)>> {
        let (notification, answer) = oneshot::channel();
        self.put(Request::Holder { key, notification });
        answer
    }

    /// Ends the lane after what it owes, or after a bound. The number of releases that the node has
    /// not answered by then.
    pub(crate) async fn shut_down(&self) -> usize {
        let (undelivered, answer) = oneshot::channel();
        self.put(Request::ShutDown { undelivered });
        answer.await.unwrap_or_else(|_| self.view.pending_count.load(Ordering::Relaxed))
    }

    fn put(&self, request: Request) {
        let Err(mpsc::error::SendError(request)) = self.requests.send(request) else {
            return;
        };
        match request {
            Request::Lock { reply_to, .. } | Request::Release { reply_to: Some(reply_to), .. } => {
                reply_to.send(Err(NodeFailure::ShutDown));
            }
            Request::Release { reply_to: None, .. }
            | Request::Holder { .. }
            | Request::ShutDown { .. } => {}
        }
    }

    pub(crate) fn view(&self) -> &StatusReceiver {
        &self.view
    }
}
