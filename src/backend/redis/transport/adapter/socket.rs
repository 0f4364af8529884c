//! A fred client that is used for exactly one connection.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use fred::{
    error::{Error, ErrorKind},
    interfaces::{AuthInterface, ClientLike, EventInterface},
    types::{
        Message, RespVersion,
        config::{Config, ConnectionConfig, PerformanceConfig, TcpConfig},
    },
};
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, unfold},
};
use tokio::sync::broadcast::{Receiver, error::RecvError};

use super::{
    client::{Client, convert},
    errors::{failed_call, io_message},
    task::Task,
};
use crate::{
    backend::redis::wire::{
        Event, Events, Wire,
        failure::{CLOSED, is_transient, unreachable},
    },
    runtime::Mutex,
    types::NodeFailure,
};

/// How many hand-off notifications a data connection buffers. Waiters that miss one retry later.
/// fred allocates eight buffers of this size.
const NOTIFICATION_BUFFER: usize = 128;

/// A firewall or load balancer may drop a connection that is idle for longer, without notice.
pub(crate) const MAX_IDLE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Data,
    Discovery,
}

pub(crate) struct Socket {
    pub(crate) client: Client,
    pub(crate) task: Task,
}

impl Socket {
    /// Connects, overriding the settings that the lock protocol depends on. Cancel safe.
    pub(super) async fn open(
        config: &Config,
        version: RespVersion,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let config = Config { fail_fast: true, version, ..config.clone() };
        let connection = ConnectionConfig {
            connection_timeout: timeout,
            internal_command_timeout: timeout,
            max_command_attempts: 1,
            tcp: TcpConfig { nodelay: Some(true), ..TcpConfig::default() },
            ..ConnectionConfig::default()
        };
        let performance = PerformanceConfig {
            default_command_timeout: timeout,
            broadcast_channel_capacity: if purpose == Purpose::Data {
                NOTIFICATION_BUFFER
            } else {
                1
            },
            ..PerformanceConfig::default()
        };

        // `None` is the reconnection policy: fred must not reconnect.
        let client = fred::clients::Client::new(config, Some(performance), Some(connection), None);
        let mut task = Task::connect(&client)?;
        while !client.is_connected() {
            tokio::select! {
                biased;
                error = closed(&mut task) => return Err(error),
                // fred checks the state before it subscribes to the event, so it can miss the
                // event. The timeout makes this loop check the state again.
                _ = tokio::time::timeout(POLL_INTERVAL, client.wait_for_connect()) => {}
            }
        }
        Ok(Self { client: Client(client), task })
    }

    /// Switches to RESP3, unless the server refuses it.
    pub(super) async fn try_resp3(mut self) -> Result<Self, Error> {
        let reply = tokio::select! {
            biased;
            error = closed(&mut self.task) => return Err(error),
            reply = hello(&self.client) => reply,
        };
        let Err(error) = reply else { return Ok(self) };

        let is_refused = matches!(failed_call(&error), NodeFailure::Rejected { .. });
        if is_refused && !is_transient(error.details()) { Ok(self) } else { Err(error) }
    }

    pub(crate) fn into_wire(self) -> Wire {
        let messages = unfold(self.client.0.message_rx(), next_message).boxed();
        let events = TaskEvents { messages: Mutex::new(messages), task: self.task };
        Wire { connection: Arc::new(self.client), events: Box::new(events) }
    }
}

async fn next_message(mut receiver: Receiver<Message>) -> Option<(Message, Receiver<Message>)> {
    loop {
        match receiver.recv().await {
            Ok(message) => return Some((message, receiver)),
            // Waiters recover from lost messages by polling.
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}

struct TaskEvents {
    /// Never locked. The mutex only makes the stream `Sync`.
    messages: Mutex<BoxStream<'static, Message>>,
    task: Task,
}

impl Events for TaskEvents {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Event> {
        match self.messages.get_mut().poll_next_unpin(context) {
            Poll::Ready(Some(message)) => Poll::Ready(Event::Message(convert(message.value))),
            Poll::Ready(None) => Poll::Ready(Event::Closed("closed".to_owned())),
            Poll::Pending => self.task.poll_unpin(context).map(|ended| match ended {
                Ok(Err(error)) => Event::Closed(io_message(error.details())),
                Ok(Ok(())) | Err(_) => Event::Closed("closed".to_owned()),
            }),
        }
    }

    fn is_closed(&self) -> bool {
        self.task.is_finished()
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.task.abort();
        // The task's cancellation error is expected.
        self.task.map(drop).boxed()
    }
}

impl fmt::Debug for TaskEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskEvents").finish_non_exhaustive()
    }
}

/// Runs `requests` until the connection closes. fred accepts commands after that, but never replies
/// to them.
///
/// The connection must be dropped after an error.
pub(crate) async fn while_open<T>(
    task: &mut Task,
    requests: impl Future<Output = Result<T, NodeFailure>>,
) -> Result<T, NodeFailure> {
    tokio::select! {
        biased;
        _ = task => Err(unreachable(CLOSED)),
        result = requests => result,
    }
}

async fn closed(task: &mut Task) -> Error {
    match task.await {
        Ok(Err(error)) => error,
        Ok(Ok(())) | Err(_) => Error::new(ErrorKind::IO, CLOSED),
    }
}

fn hello(client: &Client) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(client.0.hello(RespVersion::RESP3, None, None))
}
