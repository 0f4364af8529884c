//! A fred client that is used for exactly one connection.

use std::{
    fmt,
    future::pending,
    pin::pin,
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
use futures::{FutureExt, future::BoxFuture};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    task::AbortHandle,
};

use super::{
    client::{Client, convert},
    errors::{failed_call, io_message},
    task::Task,
};
use crate::{
    backend::redis::wire::{
        Event, Events, Value, Wire,
        failure::{CLOSED, is_transient, unreachable},
    },
    runtime::{FutureSet, Mutex},
    types::NodeFailure,
};

/// How many hand-off notifications a data connection buffers. Waiters that miss one retry later.
/// fred allocates eight buffers of this size.
const NOTIFICATION_BUFFER: usize = 128;

/// A firewall or load balancer may drop a connection that is idle for longer, without notice.
pub(crate) const MAX_IDLE: Duration = Duration::from_mins(1);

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
        let task = self.task.abort_handle();
        let awaited = FutureSet::default();
        awaited.push(next_message(self.client.0.message_rx()));
        awaited.push(self.task.map(|ended| match ended {
            Ok(Err(error)) => Received::Closed(io_message(error.details())),
            Ok(Ok(())) | Err(_) => Received::Closed("closed".to_owned()),
        }));
        let events = TaskEvents { awaited: Mutex::new(awaited), task };
        Wire { connection: Arc::new(self.client), events: Box::new(events) }
    }
}

enum Received {
    Message(Value, Receiver<Message>),
    Closed(String),
}

async fn next_message(mut receiver: Receiver<Message>) -> Received {
    loop {
        match receiver.recv().await {
            Ok(message) => return Received::Message(convert(message.value), receiver),
            // Waiters recover from lost messages by polling.
            Err(RecvError::Lagged(_)) => {}
            // The end of the task reports this.
            Err(RecvError::Closed) => pending().await,
        }
    }
}

struct TaskEvents {
    /// The next message, and the end of the task. The driver polls the events several times per request,
    /// and the set skips those that were not woken. The mutex is never locked, and only makes it `Sync`.
    awaited: Mutex<FutureSet<Received>>,
    task: AbortHandle,
}

impl Events for TaskEvents {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Event> {
        let awaited = self.awaited.get_mut();
        let next = pin!(awaited.next()).poll(context);
        next.map(|event| match event {
            Received::Message(message, receiver) => {
                awaited.push(next_message(receiver));
                Event::Message(message)
            }
            Received::Closed(cause) => Event::Closed(cause),
        })
    }

    fn is_closed(&self) -> bool {
        self.task.is_finished()
    }

    fn close(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        self.task.abort();
        Box::pin(async move {
            while !self.is_closed() {
                self.awaited.get_mut().next().await;
            }
        })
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
