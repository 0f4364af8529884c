//! Terminates the backends of abandoned transactions that wait for a synchronous standby.
//!
//! Such a backend does not notice that its socket is closed, so each timeout would use up a connection slot until the
//! standby returns. A pooler hides the backend's PID, so transactions carry a [`Label`] instead.
//!
//! Termination makes the transaction visible although it is not replicated. This is safe: no client receives its reply,
//! and any later grant or renewal waits for a later position in the log.
//!
//! A client thus keeps at most four backends, apart from a brief overlap when it reconnects or
//! shuts down. A shutdown terminates the waiting ones through an additional connection. This needs
//! `track_activities` and access to `pg_stat_activity`, as by default. If the role may not call
//! `pg_terminate_backend`, up to four abandoned backends remain in addition. Those of a killed
//! client are terminated after a minute, at the next such timeout in a client of the same role.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio::time::Instant;

use super::connection::Connection;
use crate::{
    runtime::Mutex,
    types::{NodeFailure, OwnerId},
};

/// Matches the query of any client's labelled transaction.
pub(super) const IS_LABELLED: &str = "query LIKE 'SET %;/* quorumlock %'";

/// An SQL comment that identifies the transactions of one queue in `pg_stat_activity`.
#[derive(Clone)]
pub(super) struct Label {
    comment: Arc<str>,
    /// Whether a call for a lock is in flight, or was abandoned and may still be waiting.
    is_unsettled: Arc<AtomicBool>,
}

/// When a client last found one of its abandoned transactions waiting for a standby.
#[derive(Default)]
pub(super) struct Terminations(Mutex<Option<Instant>>);

impl Terminations {
    pub(super) fn latest(&self) -> Option<Instant> {
        *self.0.lock()
    }

    /// Called when a durable commit has completed.
    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }
}

impl Label {
    pub(super) fn random() -> Self {
        let comment = format!("/* quorumlock {} */", OwnerId::random()).into();
        Self { comment, is_unsettled: Arc::default() }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.comment
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.is_unsettled.load(Ordering::Relaxed)
    }

    pub(super) fn set_unsettled(&self, is_unsettled: bool) {
        self.is_unsettled.store(is_unsettled, Ordering::Relaxed);
    }

    /// Terminates the transactions with this label that wait for a standby. If there are any, also
    /// terminates the old ones of other clients of the same role, because those clients may have
    /// exited.
    ///
    /// Fails with `NotAdmitted` if the role may not terminate them. The caller must then send no
    /// more transactions with this label, because each could leave another backend waiting.
    pub(super) async fn terminate_waits(
        &self,
        connection: &mut Connection,
        terminations: &Terminations,
    ) -> Result<(), NodeFailure> {
        // Switch to the login role, which owns the backends. The session may default to another
        // role.
        let as_login = "SET LOCAL ROLE NONE";
        let waiting = "pg_stat_activity WHERE wait_event = 'SyncRep'";
        let is_own = format!("strpos(query, '{}') > 0", self.comment);

        let find_own = format!("SELECT pid FROM {waiting} AND {is_own}");
        let has_own_waits = match connection.transact(&[as_login, &find_own]).await {
            Ok(results) => results.iter().any(|rows| !rows.is_empty()),
            // `Unfit` includes a missing privilege. Locks must keep working for a role that may
            // not read the view.
            Err(NodeFailure::Unfit { .. }) => return Ok(()),
            Err(failure) => return Err(failure),
        };
        if !has_own_waits {
            return Ok(());
        }

        // Termination hides the wait from the check for stalled commits, so record it.
        terminations.record();
        let terminate = format!(
            "SELECT pg_terminate_backend(pid) FROM {waiting} AND ({is_own}
                OR {IS_LABELLED} AND usename = session_user AND query_start < now() - interval '1 min')"
        );
        match connection.transact(&[as_login, &terminate]).await {
            Err(NodeFailure::Unfit { reason }) => Err(NodeFailure::NotAdmitted {
                why: format!("an earlier commit still waits for a synchronous standby ({reason})"),
            }),
            result => result.map(drop),
        }
    }
}
