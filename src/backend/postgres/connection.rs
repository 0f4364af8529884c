//! One connection, which is polled by the task that owns it.
//!
//! Invariants:
//!
//! 1. A transaction is one simple-query message without `BEGIN`. The server commits it without further input, so a
//!    frozen client holds no row lock, and a transaction pooler needs no session state.
//! 2. A result counts only once the whole response has arrived, because rows precede the commit.
//! 3. A warning makes the outcome unknown: an interrupted wait for synchronous replication reports success with a
//!    warning. For the same reason, the client never sends a cancel request.

use std::{error::Error as _, future::poll_fn, mem, pin::pin, task::Poll};

use futures::{FutureExt, StreamExt, TryFutureExt, stream::BoxStream};
use tokio_postgres::{
    AsyncMessage, Client, Error, SimpleQueryMessage, SimpleQueryRow,
    error::{DbError, Severity, SqlState},
};

use crate::types::node::NodeFailure;

/// Replaces the server's message, which may be translated.
pub(super) const LOCK_TIMEOUT: &str =
    "lock timeout: blocked by another transaction; see pg_stat_activity";

pub(super) type Rows = Vec<SimpleQueryRow>;

pub(super) struct Connection {
    pub(super) client: Client,
    /// Polling this stream performs the I/O. Dropping it closes the socket.
    pub(super) messages: BoxStream<'static, Result<AsyncMessage, Error>>,
}

impl Connection {
    /// Runs the statements in one transaction, and returns the rows of each.
    pub(super) async fn transact(&mut self, statements: &[&str]) -> Result<Vec<Rows>, NodeFailure> {
        // Overrides the defaults of the server, database and role.
        let prefix: &[&str] = &[
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED",
            "SET LOCAL lock_timeout = 1000",
            "SET LOCAL client_min_messages = warning",
            "SET LOCAL synchronous_commit = off",
        ];
        let query: String = [prefix, statements].concat().join(";");
        let response: Vec<SimpleQueryMessage> = self.exchange(&query).await?;
        let (mut results, mut rows): (Vec<Rows>, Rows) = (Vec::new(), Vec::new());
        for message in response {
            if let SimpleQueryMessage::Row(row) = message {
                rows.push(row);
            } else if let SimpleQueryMessage::CommandComplete(_) = message {
                results.push(mem::take(&mut rows));
            }
        }
        Ok(results.into_iter().skip(prefix.len()).collect())
    }

    /// Sends a query and performs the I/O until its whole response has arrived.
    ///
    /// [`Client`] and the message stream communicate through channels, and this task polls both ends. A task that
    /// wakes itself also wakes an idle worker thread, so the channels are polled with a no-op waker where possible.
    async fn exchange(&mut self, query: &str) -> Result<Vec<SimpleQueryMessage>, NodeFailure> {
        // Replaces the stream's waker, so that queueing the query does not wake this task.
        while let Some(message) = self.messages.next().now_or_never() {
            check_message(message)?;
        }
        let mut response = pin!(self.client.simple_query(query).map_err(|error| classify(&error)));
        poll_fn(|context| {
            let mut is_io_pending: bool = false;
            loop {
                // The first poll queues the query. After that, only polling the stream advances the response.
                if let Some(result) = response.as_mut().now_or_never() {
                    return Poll::Ready(result);
                }
                // The stream has this task's waker, whether it waits for the socket or for channel capacity.
                if is_io_pending {
                    return Poll::Pending;
                }
                match self.messages.poll_next_unpin(context) {
                    Poll::Ready(message) => check_message(message)?,
                    Poll::Pending => is_io_pending = true,
                }
            }
        })
        .await
    }

    /// Returns the payload of the next notification, or `None` once the connection is closed.
    pub(super) async fn notification(&mut self) -> Option<String> {
        loop {
            if let AsyncMessage::Notification(received) = self.messages.next().await?.ok()? {
                return Some(received.payload().to_owned());
            }
        }
    }
}

fn check_message(message: Option<Result<AsyncMessage, Error>>) -> Result<(), NodeFailure> {
    let cause: String = match message {
        Some(Ok(AsyncMessage::Notice(notice)))
            if notice.parsed_severity() == Some(Severity::Warning) =>
        {
            format!("closed after the warning {:?}", notice.message())
        }
        Some(Ok(_)) => return Ok(()),
        Some(Err(error)) => describe(&error),
        None => "connection closed".to_owned(),
    };
    Err(NodeFailure::Disconnected { cause })
}

/// `Rejected` and `Unfit` mean that the transaction was rolled back and the connection is still usable.
fn classify(error: &Error) -> NodeFailure {
    let message: String = describe(error);
    let rolled_back: Option<&DbError> =
        error.as_db_error().filter(|error| error.parsed_severity() == Some(Severity::Error));
    match rolled_back.map(DbError::code) {
        // A pooler can keep the connection open while its server becomes a standby.
        None | Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
            NodeFailure::Disconnected { cause: message }
        }
        Some(&SqlState::LOCK_NOT_AVAILABLE) => {
            NodeFailure::Rejected { message: LOCK_TIMEOUT.to_owned() }
        }
        // Missing privileges, objects or schema.
        Some(state) if matches!(state.code().get(..2), Some("42" | "3F")) => {
            NodeFailure::Unfit { reason: message }
        }
        Some(_) => NodeFailure::Rejected { message },
    }
}

pub(super) fn describe(error: &Error) -> String {
    match error.as_db_error() {
        Some(error) => error.message().to_owned(),
        None => error.source().map_or_else(|| error.to_string(), ToString::to_string),
    }
}
