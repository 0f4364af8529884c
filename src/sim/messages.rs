//! The messages of the simulated network, and the two ends of a connection.

use std::{collections::VecDeque, sync::LazyLock};

use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    backend::redis::{
        protocol::{read_keys, script::digest},
        safety::decode::mismatched_reply,
        wire::{Command, Event, Value, failure::of_error_reply},
    },
    types::NodeFailure,
};

/// The sequence number of a duplicated request, and of a message that replies to no request.
pub(super) const UNNUMBERED: u64 = 0;

#[derive(Clone, Debug)]
pub(super) enum Request {
    Open,
    Command(Command),
    Close,
}

impl Request {
    pub(super) const fn operations(&self) -> usize {
        if let Self::Command(command) = self { command.operations } else { 0 }
    }

    pub(super) fn is_lock_call(&self) -> bool {
        matches!(self, Self::Command(Command { name: "EVALSHA", operations: 1.., .. }))
    }

    /// Whether the link's faults can lose this request or its reply. A handshake is spared, and an
    /// inspection counts as one request, because a lossy link would otherwise never be usable.
    pub(super) fn can_be_lost(&self) -> bool {
        static READ_KEYS: LazyLock<String> = LazyLock::new(|| digest(read_keys::script()));
        let Self::Command(command) = self else { return false };
        match (command.name, command.arguments.iter().next()) {
            _ if command.operations > 0 => true,
            ("INFO", None) | ("EVAL" | "PTTL", _) => true,
            ("EVALSHA", Some(digest)) => digest == *READ_KEYS,
            _ => false,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) enum Reply {
    /// A result, or the message of an error reply.
    Result(Result<Value, String>),
    Pushed(String),
    Closed(&'static str),
}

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

/// Receives the reply to a request.
pub(super) type Caller = oneshot::Sender<Result<Value, NodeFailure>>;

/// A request that awaits its reply.
#[derive(Debug)]
pub(super) struct Awaiting {
    pub(super) number: u64,
    pub(super) is_lock_call: bool,
    pub(super) caller: Caller,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) client: usize,
    pub(super) node: usize,
    /// Whether the server has accepted the connection and not closed it.
    pub(super) open_at_server: bool,
    /// The subscribed channel.
    pub(super) channel: Option<String>,
    /// Requests buffered while the server is frozen or busy.
    pub(super) unread: VecDeque<(u64, Request)>,
    /// The client's pending requests, in send order.
    pub(super) pending: VecDeque<Awaiting>,
    /// `None` once the client's end is closed.
    pub(super) events: Option<mpsc::UnboundedSender<Event>>,
    pub(super) next_number: u64,
    /// When the latest request is due at the server.
    pub(super) last_request_due: Instant,
    /// When the latest reply is due at the client.
    pub(super) last_reply_due: Instant,
}

impl Connection {
    /// Delivers a server's message to the client.
    pub(super) fn receive(&mut self, number: u64, reply: Reply) {
        match reply {
            Reply::Result(result) => self.answer_oldest(number, result),
            Reply::Pushed(message) => {
                if let Some(events) = &self.events {
                    events.send(Event::Message(message.into())).ok();
                }
            }
            Reply::Closed(cause) => {
                for Awaiting { caller, .. } in self.pending.drain(..) {
                    caller.send(Err(NodeFailure::Disconnected { cause: cause.to_owned() })).ok();
                }
                if let Some(events) = self.events.take() {
                    events.send(Event::Closed(cause.to_owned())).ok();
                }
            }
        }
    }

    /// Replies are assigned to requests by order, so their numbers differ once a message was lost.
    ///
    /// A lock call then gets another request's result, which the client must detect by its call ID. Other
    /// commands cannot detect that, and TCP loses no single message, so their connection fails instead.
    fn answer_oldest(&mut self, number: u64, result: Result<Value, String>) {
        let Some(oldest) = self.pending.pop_front() else { return };
        let result = if number == oldest.number || (oldest.is_lock_call && result.is_ok()) {
            result.map_err(|error| of_error_reply(&error))
        } else {
            Err(mismatched_reply())
        };
        oldest.caller.send(result).ok();
    }
}
