//! The interface to a server: send a command, get its reply, and receive pushed messages.
//!
//! The [transport](super::transport) implements it for real servers, and the simulator for its model of
//! Redis. Everything above it is the same code for both.

mod command;
mod value;
pub(crate) mod failure;

use std::{
    fmt::Debug,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::BoxFuture;

pub(crate) use self::{
    command::{Arguments, Command},
    value::Value,
};
use crate::types::NodeFailure;

/// The reply to a command. An error reply is [classified](failure::of_error_reply).
pub(crate) type Reply = BoxFuture<'static, Result<Value, NodeFailure>>;

/// Sends commands on exactly one connection, which is never reopened.
///
/// # Invariants
///
/// 1. A command is sent once, when its future is first polled. Commands run in that order.
/// 2. A command can still run after its future is dropped.
/// 3. A future has no timeout, and may never complete once the connection has closed.
pub(crate) trait Connection: Debug + Send + Sync {
    fn send(&self, command: Command) -> Reply;

    /// Whether the connection can receive messages beside its replies, which needs RESP3.
    fn has_pushes(&self) -> bool;

    /// Sends `SUBSCRIBE`, without awaiting a reply. The next command may receive its error reply.
    fn subscribe(&self, channel: &str) -> BoxFuture<'_, Result<(), NodeFailure>>;
}

#[derive(Debug)]
pub(crate) enum Event {
    /// A message on the subscribed channel.
    Message(Value),
    /// The connection has closed for this reason. There are no further events.
    Closed(String),
}

/// The receiving side of a connection. Dropping it closes the connection.
pub(crate) trait Events: Debug + Send + Sync {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Event>;

    fn is_closed(&self) -> bool;

    /// Closes the connection, and waits until its local resources are freed.
    fn close(self: Box<Self>) -> BoxFuture<'static, ()>;
}

/// An open, authenticated connection.
pub(crate) struct Wire {
    pub(crate) connection: Arc<dyn Connection>,
    pub(crate) events: Box<dyn Events>,
}
