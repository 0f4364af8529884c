//! Handles new, unresponsive and lost connections.
//!
//! After 2 s without a reply, the driver replaces the connection. Until the new one is ready,
//! renewal replies on the old one still count, except with Sentinel or Cluster.
//!
//! When a frozen server resumes, it executes its buffered commands, and their TTLs start only then.
//! A release therefore stays pending even after the TTL has passed.
//!
//! The new connection first discards the old one with `CLIENT KILL`. If that is forbidden, an owner
//! whose request was in flight gets no new vote from the node, and a waiter continues under a new
//! owner ID.

use std::time::Duration;

use tokio::time::Instant;

use super::{PROBE, RECONNECT, REPLY_TIMEOUT, Worker};
use crate::{
    backend::redis::{
        driver::{
            connection::{Change, Connection, Outage},
            pause::Pause,
            release_window::ReleaseWindow,
        },
        link::RedisLink,
        protocol::LinkEvent,
    },
    runtime::due_after,
    types::NodeFailure,
};

impl Worker {
    pub(super) fn connection_changed(&mut self, change: Change) {
        match change {
            Change::Connected(Ok(link)) => self.connected(link),
            Change::Connected(Err(failure)) => self.connect_failed(failure),
            Change::LinkEvent(LinkEvent::Closed(cause)) => self.lose_link(&cause),
            Change::LinkEvent(LinkEvent::HandedOver(lock)) => self.handed_over(lock),
        }
    }

    fn connect_failed(&mut self, cause: NodeFailure) {
        // A node that stays down fails several attempts per second.
        if self.is_opening() {
            tracing::debug!(node = %self.node.name(), %cause, "connection attempt failed");
        } else {
            tracing::trace!(node = %self.node.name(), %cause, "connection attempt failed again");
        }
        self.not_connected(cause);
    }

    pub(super) fn connected(&mut self, link: RedisLink) {
        debug_assert!(self.calls.is_empty(), "a call has outlived its connection");
        tracing::debug!(node = %self.node.name(), failures = self.failures, "connected");

        if link.has_ended_stale() {
            self.waiters.lost_connections_ended();
        }
        self.admission.inspect(&link, REPLY_TIMEOUT);
        self.connection = Connection::Open { link, probe_again: None };
        self.pause = Pause::default();
        self.release_window = ReleaseWindow::default();
        self.stale.clear();
        self.idleness.used(self.admission.now());
        self.resume();
    }

    pub(super) fn mark_responsive(&mut self) {
        if let Connection::Open { probe_again, .. } = &mut self.connection {
            // With several probes in flight, only the first reply resumes the node.
            if probe_again.take().is_some() {
                self.admission.restart_timer();
                self.resume();
            }
        }
    }

    /// Resends the pending releases on a new or recovered connection.
    fn resume(&mut self) {
        let releases = self.pending_releases.len();
        if releases > 0 {
            tracing::debug!(node = %self.node.name(), releases, "votes wait for pending releases");
        }

        self.pending_releases.start_catch_up();
        self.publish_state();
        self.send_releases();
    }

    pub(super) fn suspect_if_overdue(&mut self) {
        let now = Instant::now();
        let inspection_deadline = self.admission.overdue_at(self.common.unresponsive_after);
        if self.calls.is_overdue(now) {
            self.suspect("a release, renewal or probe is overdue");
        } else if self.reads.overdue_at().is_some_and(|overdue| overdue <= now) {
            self.suspect("a read is overdue");
        } else if inspection_deadline.is_some_and(|until| until <= now) {
            // An inspection takes several round trips, so only a probe can show that the node is
            // unresponsive.
            self.admission.restart_timer();
            self.probe_quietly();
        }
    }

    /// Marks the node unresponsive, which suspends votes and releases until a probe succeeds.
    /// An [idle](crate::backend::redis::driver::idle) connection is replaced instead.
    pub(super) fn suspect(&mut self, cause: &str) {
        if self.idleness.is_idle(self.admission.now()) {
            self.lose_link("the connection was idle, and has not replied");
        } else if self.connection.unavailable().is_none() {
            tracing::debug!(node = %self.node.name(), cause, "probing an unresponsive node");
            self.probe_again();
            self.publish_state();
        }
    }

    pub(super) fn probe_again(&mut self) {
        if let Connection::Open { probe_again, .. } = &mut self.connection {
            *probe_again = Some(due_after(PROBE));
            self.send_probe();
        }
    }

    /// Probes the node without marking it unresponsive, for example after a short timeout.
    pub(super) fn probe_quietly(&mut self) {
        if self.connection.unavailable().is_none() && !self.calls.is_probing() {
            self.send_probe();
        }
    }

    /// Replaces an unresponsive connection.
    ///
    /// The server may only be stalled. It then replies on the old connection many round trips
    /// before the new one is ready, so the old one is kept until then for the renewals in flight.
    /// Sentinel and Cluster replies would need confirming.
    pub(super) fn retire_link(&mut self) {
        let Connection::Open { link, .. } = &self.connection else { return };
        let late_renewals = link.confirmed().is_none().then(|| self.calls.late_renewals());
        let old = self.disconnect("the server stopped responding");
        self.was_slow = true;
        if let Some(late_renewals) = late_renewals {
            self.retired.push(async move {
                late_renewals.await;
                drop(old);
            });
        }
    }

    pub(super) fn lose_link(&mut self, cause: &str) {
        self.disconnect(cause);
    }

    /// Stops using the open connection, and returns it.
    fn disconnect(&mut self, cause: &str) -> Option<Connection> {
        let Connection::Open { link, .. } = &self.connection else { return None };
        tracing::debug!(node = %self.node.name(), cause, "connection lost");

        self.stale.push(link.id().clone());
        self.idleness.disconnected(self.admission.now());
        let failure = NodeFailure::Disconnected { cause: cause.to_owned() };
        self.fail_waiters(&failure);
        self.abort_calls(&failure);
        Some(self.not_connected(NodeFailure::Unreachable { cause: cause.to_owned() }))
    }

    /// Starts the next connection attempt, and returns the connection or attempt that it replaces.
    pub(super) fn not_connected(&mut self, cause: NodeFailure) -> Connection {
        self.admission.disconnected();
        self.failures = self.failures.saturating_add(1);

        // Reconnect immediately the first time: the server may only have closed an idle connection.
        let delay = match self.failures {
            1 => Duration::ZERO,
            failures => RECONNECT.random_delay(failures, &self.common.random),
        };

        // Deferred requests outlast a lost connection, but not a failed attempt to replace it.
        let is_down = !self.connection.is_open();
        if is_down {
            self.fail_deferred(&cause);
        }

        let outage = Outage { cause, is_down };
        let attempt = Connection::attempt(&self.node, self.stale.clone(), delay, outage);
        let previous = std::mem::replace(&mut self.connection, attempt);
        self.publish_state();
        previous
    }
}
