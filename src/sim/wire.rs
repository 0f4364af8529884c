//! The messages of the simulated network, and the two ends of a connection.

use std::{collections::VecDeque, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    backend::redis::protocol::{
        ExpectedMarker, FleetKeys, HandedOver, Inspection, InspectionScope, LinkId, Marker,
        Operation,
        read_keys::{KeyRead, Values},
    },
    types::{Key, NodeFailure, Outcome},
};

/// The sequence number of a duplicated request, and of a message that replies to no request.
pub(super) const UNNUMBERED: u64 = 0;

#[derive(Clone, Debug)]
pub(super) enum Request {
    Hello { stale: Vec<LinkId> },
    Call { operation: Operation, marker_id: ExpectedMarker, is_mirrored: bool },
    Batch { operations: Vec<Operation>, marker_id: ExpectedMarker, is_mirrored: bool },
    Inspect { keys: FleetKeys, scope: InspectionScope },
    Mark { keys: FleetKeys, observed: Option<String>, marker: Box<Marker> },
    Holder { key: Key, mirror: Option<Key> },
    ReadKeys { read: KeyRead, mirror: Option<Key> },
    Close,
}

#[derive(Clone, Debug)]
pub(super) enum Reply {
    /// The flag is `true` if the server closed all stale connections.
    Hello(LinkId, bool),
    Answer(Outcome),
    Answers(Result<Vec<Outcome>, NodeFailure>),
    Inspected(Box<Inspection>),
    Marked(Result<bool, NodeFailure>),
    Holder(Result<Holder, NodeFailure>),
    Values(Result<Values, NodeFailure>),
    HandedOver(HandedOver),
    Closed(&'static str),
}

/// The value and TTL of a lock key.
pub(super) type Holder = Option<(String, Duration)>;

#[derive(Debug)]
pub(super) enum Delivery {
    ToServer {
        connection: u64,
        request: Request,
        number: u64,
    },
    ToClient {
        connection: u64,
        reply: Reply,
        number: u64,
    },
    /// A server of limited speed has finished a command.
    Processed {
        node: usize,
    },
}

/// A request that is awaiting its reply.
#[derive(Debug)]
pub(super) enum PendingReply {
    Hello(oneshot::Sender<Result<(LinkId, bool), NodeFailure>>),
    Call(oneshot::Sender<Outcome>),
    Batch(oneshot::Sender<Result<Vec<Outcome>, NodeFailure>>),
    Inspect(oneshot::Sender<Result<Inspection, NodeFailure>>),
    Mark(oneshot::Sender<Result<bool, NodeFailure>>),
    Holder(oneshot::Sender<Result<Holder, NodeFailure>>),
    Values(oneshot::Sender<Result<Values, NodeFailure>>),
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) client: usize,
    pub(super) node: usize,
    /// Whether the server has accepted the connection and not closed it.
    pub(super) open_at_server: bool,
    /// Requests buffered while the server is frozen or busy.
    pub(super) unread: VecDeque<(u64, Request)>,
    /// The client's pending requests, in send order.
    pub(super) pending: VecDeque<(u64, PendingReply)>,
    pub(super) closed: Option<oneshot::Sender<String>>,
    /// Delivers hand-off notifications to the client.
    pub(super) notifications: mpsc::UnboundedSender<HandedOver>,
    pub(super) open_at_client: bool,
    pub(super) next_number: u64,
    /// When the latest request is due at the server.
    pub(super) last_request_due: Instant,
    /// When the latest reply is due at the client.
    pub(super) last_reply_due: Instant,
}

impl Connection {
    /// Completes the oldest pending request with the reply to the request `number`.
    pub(super) fn answer_oldest(&mut self, number: u64, answer: Answer) {
        if let Some((expected, pending)) = self.pending.pop_front() {
            pending.answer(expected == number, answer);
        }
    }
}

/// The result that completes a pending request.
#[derive(Debug)]
pub(super) enum Answer {
    Call(Outcome),
    Batch(Result<Vec<Outcome>, NodeFailure>),
    Inspect(Box<Inspection>),
    Mark(Result<bool, NodeFailure>),
    Holder(Result<Holder, NodeFailure>),
    Values(Result<Values, NodeFailure>),
}

impl PendingReply {
    /// Passes `answer` to the caller that awaits this request, or fails the request if the answer
    /// belongs to another one.
    ///
    /// `is_in_step` is whether their sequence numbers match. Replies are assigned to requests by
    /// order, so the numbers differ once a message was lost.
    fn answer(self, is_in_step: bool, answer: Answer) {
        match (self, answer) {
            (Self::Call(caller), Answer::Call(outcome)) if is_in_step => {
                drop(caller.send(outcome));
            }
            (Self::Batch(caller), Answer::Batch(outcomes)) if is_in_step => {
                drop(caller.send(outcomes));
            }
            (Self::Inspect(caller), Answer::Inspect(info)) if is_in_step => {
                drop(caller.send(Ok(*info)));
            }
            // A failing server rejects an inspection with the same error reply as a call.
            (Self::Inspect(caller), Answer::Call(Err(failure @ NodeFailure::Rejected { .. })))
                if is_in_step =>
            {
                drop(caller.send(Err(failure)));
            }
            (Self::Mark(caller), Answer::Mark(written)) if is_in_step => {
                drop(caller.send(written));
            }
            (Self::Holder(caller), Answer::Holder(holder)) if is_in_step => {
                drop(caller.send(holder));
            }
            (Self::Values(caller), Answer::Values(values)) if is_in_step => {
                drop(caller.send(values));
            }
            (pending, _) => pending.fail("a reply did not match its request"),
        }
    }

    /// Fails the request with a connection error: `Unreachable` for the handshake, and
    /// `Disconnected` afterwards. Each variant needs its own arm, because the senders' types
    /// differ.
    pub(super) fn fail(self, cause: &str) {
        let cause = cause.to_owned();
        match self {
            Self::Hello(caller) => {
                caller.send(Err(NodeFailure::Unreachable { cause })).ok();
            }
            Self::Call(caller) => {
                caller.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Batch(caller) => {
                caller.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Inspect(caller) => {
                caller.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Mark(caller) => {
                caller.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Values(caller) => {
                caller.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Holder(caller) => {
                caller.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
        }
    }
}
