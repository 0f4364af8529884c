//! The messages of the simulated network, and the two ends of a connection.

use std::{collections::VecDeque, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    backend::redis::protocol::{
        Ballot, Facts, FleetKeys, HandedOver, LinkId, Marker, Operation, Wanted,
    },
    types::{
        node::{NodeFailure, Outcome},
        resource::Key,
    },
};

/// What a client sends on a connection.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Hello { stale: Vec<LinkId> },
    Call { operation: Operation, ballot: Ballot },
    Together { operations: Vec<Operation>, ballot: Ballot },
    Look { keys: FleetKeys, wanted: Wanted },
    Mark { keys: FleetKeys, seen: Option<String>, marker: Marker },
    Holder { key: Key },
    Close,
}

/// What a server sends on a connection.
#[derive(Clone, Debug)]
pub(super) enum Reply {
    /// The flag says whether the server has ended all stale connections.
    Hello(LinkId, bool),
    Answer(Outcome),
    Answers(Result<Vec<Outcome>, NodeFailure>),
    Looked(Box<Facts>),
    Marked(bool),
    Holder(Holder),
    HandedOver(HandedOver),
    Closed(&'static str),
}

/// The value of a lock's key, and its ttl.
pub(super) type Holder = Option<(String, Duration)>;

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "they are few, and live for milliseconds")]
pub(super) enum Delivery {
    ToServer { connection: u64, request: Request, number: u64 },
    ToClient { connection: u64, reply: Reply, number: u64 },
}

/// A client's question that waits for its reply.
#[derive(Debug)]
pub(super) enum Asked {
    Hello(oneshot::Sender<Result<(LinkId, bool), NodeFailure>>),
    Call(oneshot::Sender<Outcome>),
    Together(oneshot::Sender<Result<Vec<Outcome>, NodeFailure>>),
    Look(oneshot::Sender<Result<Facts, NodeFailure>>),
    Mark(oneshot::Sender<Result<bool, NodeFailure>>),
    Holder(oneshot::Sender<Result<Holder, NodeFailure>>),
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) client: usize,
    pub(super) node: usize,
    /// Whether the server has accepted the connection and not closed it.
    pub(super) open_at_server: bool,
    /// Requests that wait at a frozen server.
    pub(super) unread: VecDeque<(u64, Request)>,
    /// The client's unanswered questions, in order.
    pub(super) asked: VecDeque<(u64, Asked)>,
    pub(super) closed: Option<oneshot::Sender<String>>,
    /// Tells the client of locks that were handed over to it.
    pub(super) hears: mpsc::UnboundedSender<HandedOver>,
    pub(super) open_at_client: bool,
    pub(super) next_number: u64,
    pub(super) last_arrival: [Instant; 2],
}

/// A server's answer to a question.
#[derive(Debug)]
pub(super) enum Answer {
    Call(Outcome),
    Together(Result<Vec<Outcome>, NodeFailure>),
    Look(Box<Facts>),
    Mark(bool),
    Holder(Holder),
}

impl Asked {
    /// Passes the answer on. A reply to another question ends the wait with a failure.
    pub(super) fn answer(self, is_in_step: bool, answer: Answer) {
        match (self, answer) {
            (Self::Call(asked), Answer::Call(outcome)) if is_in_step => drop(asked.send(outcome)),
            (Self::Together(asked), Answer::Together(outcomes)) if is_in_step => {
                drop(asked.send(outcomes));
            }
            (Self::Look(asked), Answer::Look(facts)) if is_in_step => drop(asked.send(Ok(*facts))),
            (Self::Mark(asked), Answer::Mark(written)) if is_in_step => {
                drop(asked.send(Ok(written)));
            }
            (Self::Holder(asked), Answer::Holder(holder)) if is_in_step => {
                drop(asked.send(Ok(holder)));
            }
            (asked, _) => asked.fail("a reply out of step"),
        }
    }

    pub(super) fn fail(self, cause: &str) {
        let cause = cause.to_owned();
        match self {
            Self::Hello(asked) => {
                asked.send(Err(NodeFailure::Unreachable { cause })).ok();
            }
            Self::Call(asked) => {
                asked.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Together(asked) => {
                asked.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Look(asked) => {
                asked.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Mark(asked) => {
                asked.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
            Self::Holder(asked) => {
                asked.send(Err(NodeFailure::Disconnected { cause })).ok();
            }
        }
    }
}
