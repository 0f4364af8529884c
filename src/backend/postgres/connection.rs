//! One connection, which is polled by the task that owns it.
//!
//! Invariants:
//!
//! 1. A transaction is one simple-query message without `BEGIN`. The server commits it without further input, so a
//!    frozen client holds no row lock, and a transaction pooler needs no session state.
//! 2. A result counts only once the whole response has arrived, because rows precede the commit.
//! 3. An interrupted wait for synchronous replication reports success with a warning, which makes the outcome unknown.
//!    Other warnings are ignored.
//! 4. Every transaction fails on a standby, because a pooler can keep the connection open while its server is demoted.

use std::{error::Error as _, future::poll_fn, mem, pin::pin, task::Poll};

use futures::{FutureExt, StreamExt, TryFutureExt, stream::BoxStream};
use tokio_postgres::{
    AsyncMessage, Client, Error, SimpleQueryMessage, SimpleQueryRow,
    error::{DbError, Severity, SqlState},
};

use crate::types::NodeFailure;

/// Replaces the server's message, which may be translated.
pub(super) const LOCK_TIMEOUT: &str =
    "lock timeout: blocked by another transaction; see pg_stat_activity";

/// Fails with `READ_ONLY_SQL_TRANSACTION` on a standby, where other statements would return stale rows or other codes.
const REQUIRE_PRIMARY: &str = "SELECT txid_current() WHERE pg_is_in_recovery()";

pub(super) type Rows = Vec<SimpleQueryRow>;

pub(super) struct Connection {
    pub(super) client: Client,
    /// Polling this stream performs the I/O. Dropping it closes the socket.
    pub(super) messages: BoxStream<'static, Result<AsyncMessage, Error>>,
}

impl Connection {
    /// Runs the statements in one transaction, and returns the rows of each.
    pub(super) async fn transact(&mut self, statements: &[&str]) -> Result<Vec<Rows>, NodeFailure> {
        self.transact_with("", statements, |_| ()).await
    }

    /// Runs the statements in one transaction, and returns the rows of each. Passes the payloads of
    /// notifications to `notify` in the meantime.
    ///
    /// `label` is an SQL comment that identifies the transaction in `pg_stat_activity`.
    pub(super) async fn transact_with(
        &mut self,
        label: &str,
        statements: &[&str],
        notify: impl Fn(&str),
    ) -> Result<Vec<Rows>, NodeFailure> {
        // These statements run first. They override the defaults of the server, database and role,
        // and fail on a standby.
        let prefix = &[
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED",
            "SET LOCAL lock_timeout = 1000",
            "SET LOCAL client_min_messages = warning",
            REQUIRE_PRIMARY,
            // The SQL functions turn this on again for writes that must be durable.
            "SET LOCAL synchronous_commit = off",
        ];
        let mut parts = [prefix, statements].concat();
        // The label goes in second place, because `pg_stat_activity` truncates long queries. As a
        // comment between two semicolons, it forms an empty statement. If it were part of a real one,
        // `pg_stat_statements` would keep an entry for each label.
        parts.insert(1, label);
        let query = parts.join(";");
        let response = self.exchange(&query, notify).await?;

        // Skip the results of `prefix`. The label is an empty statement, so it has no result to skip.
        let results = rows_by_statement(response);
        Ok(results.into_iter().skip(prefix.len()).collect())
    }

    /// Sends a query and performs the I/O until its whole response has arrived.
    ///
    /// [`Client`] only queues the query on a channel. Polling `self.messages` performs the socket I/O,
    /// and passes the response back on another channel.
    ///
    /// This task polls both ends of the channels, so it would wake itself, which also wakes an idle
    /// worker thread. `now_or_never` avoids that cost, because it polls with a no-op waker.
    async fn exchange(
        &mut self,
        query: &str,
        notify: impl Fn(&str),
    ) -> Result<Vec<SimpleQueryMessage>, NodeFailure> {
        // Handle the messages that have already arrived. `now_or_never` also leaves a no-op waker
        // in the stream, so that queueing the query does not wake this task.
        while let Some(message) = self.messages.next().now_or_never() {
            check_message(message, &notify)?;
        }

        let mut response = pin!(self.client.simple_query(query).map_err(|error| classify(&error)));
        poll_fn(|context| {
            // The first poll queues the query. After that, only polling the stream advances the response.
            let mut poll_response =
                || response.as_mut().now_or_never().map_or(Poll::Pending, Poll::Ready);
            loop {
                if let Poll::Ready(result) = poll_response() {
                    return Poll::Ready(result);
                }
                match self.messages.poll_next_unpin(context) {
                    Poll::Ready(message) => check_message(message, &notify)?,
                    // The stream's I/O may have completed the response. If not, the stream wakes this
                    // task once it can make progress.
                    Poll::Pending => return poll_response(),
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

fn check_message(
    message: Option<Result<AsyncMessage, Error>>,
    notify: impl Fn(&str),
) -> Result<(), NodeFailure> {
    let cause = match message {
        Some(Ok(AsyncMessage::Notice(notice))) if is_interrupted_commit(&notice) => {
            format!("closed after the warning {:?}", notice.message())
        }
        Some(Ok(AsyncMessage::Notification(received))) => {
            notify(received.payload());
            return Ok(());
        }
        Some(Ok(_)) => return Ok(()),
        Some(Err(error)) => describe(&error),
        None => "connection closed".to_owned(),
    };
    Err(NodeFailure::Disconnected { cause })
}

/// The message may be translated and the code is generic, so only the routine identifies this warning.
/// If a proxy has removed the routine, any warning may be this one.
fn is_interrupted_commit(notice: &DbError) -> bool {
    notice.parsed_severity() == Some(Severity::Warning)
        && notice.routine().is_none_or(|routine| routine == "SyncRepWaitForLSN")
}

/// `Rejected` and `Unfit` mean that the transaction was rolled back and the connection is still usable.
fn classify(error: &Error) -> NodeFailure {
    let message = describe(error);
    let rolled_back =
        error.as_db_error().filter(|error| error.parsed_severity() == Some(Severity::Error));
    match rolled_back.map(DbError::code) {
        None => NodeFailure::Disconnected { cause: message },
        // A new connection finds the primary.
        Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => NodeFailure::Disconnected {
            cause: "the server has become a standby or read-only".to_owned(),
        },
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

/// Splits the response to a query into the rows of each of its statements.
fn rows_by_statement(response: Vec<SimpleQueryMessage>) -> Vec<Rows> {
    let mut results = Vec::new();
    let mut rows = Vec::new();
    for message in response {
        if let SimpleQueryMessage::Row(row) = message {
            rows.push(row);
        } else if let SimpleQueryMessage::CommandComplete(_) = message {
            results.push(mem::take(&mut rows));
        }
    }
    results
}

pub(super) fn describe(error: &Error) -> String {
    match error.as_db_error() {
        Some(error) => error.message().to_owned(),
        None => error.source().map_or_else(|| error.to_string(), ToString::to_string),
    }
}

/// Returns a column of a row. `NULL` is empty.
pub(super) fn text(row: &SimpleQueryRow, column: usize) -> &str {
    row.try_get(column).ok().flatten().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::stream;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio_postgres::{Config, NoTls};

    use super::*;

    fn frame(tag: u8, body: &str) -> Vec<u8> {
        let length = u32::try_from(body.len().saturating_add(4)).unwrap();
        [&[tag], &length.to_be_bytes()[..], body.as_bytes()].concat()
    }

    /// Runs a transaction that succeeds after `message`. Returns whether it counts, and the notifications.
    async fn transact_after(message: Vec<u8>) -> (bool, Vec<String>) {
        let (socket, mut server) = duplex(4_096);
        server.write_all(&[frame(b'R', "\0\0\0\0"), frame(b'Z', "I")].concat()).await.unwrap();
        let (client, mut io) = Config::new().user("u").connect_raw(socket, NoTls).await.unwrap();
        assert!(server.read(&mut [0; 4_096]).await.unwrap() > 0);
        let messages = stream::poll_fn(move |context| io.poll_message(context)).boxed();
        let (mut connection, payloads) =
            (Connection { client, messages }, RefCell::new(Vec::new()));
        let (result, ()) = tokio::join!(
            connection
                .transact_with("", &[], |payload| payloads.borrow_mut().push(payload.to_owned())),
            async {
                assert_eq!(server.read_u8().await.unwrap(), b'Q');
                server
                    .write_all(&[message, frame(b'C', "SET\0"), frame(b'Z', "I")].concat())
                    .await
                    .unwrap();
            }
        );
        (result.is_ok(), payloads.into_inner())
    }

    #[tokio::test]
    async fn notification_during_a_transaction_is_delivered() {
        let notification = frame(b'A', "\0\0\0\0channel\0payload\0");
        assert_eq!(transact_after(notification).await, (true, vec!["payload".to_owned()]));
    }

    #[tokio::test]
    async fn translated_warning_is_classified_by_its_routine() {
        for (routine, counts) in
            [("RGetNewTransactionId\0", true), ("RSyncRepWaitForLSN\0", false), ("", false)]
        {
            let warning = frame(b'N', &format!("SWARNUNG\0VWARNING\0C01000\0MText\0{routine}\0"));
            assert_eq!(transact_after(warning).await.0, counts, "{routine}");
        }
    }
}
