//! Probes each member and publishes its status.
//!
//! A probe is a linearizable read, so it only succeeds if the member can reach a quorum of the cluster. A member that
//! can is then checked for the `NOSPACE` alarm. While the alarm lasts, that check is the whole probe.
//! Before 3.4.20 and 3.5.7, a full etcd also rejects the reads that confirm renewals, which ends held locks.
//!
//! After an acquisition was denied, the probe is an empty write, until the client has the permission to write again.
//!
//! Each member is probed about every 5 s, and more often after a failure.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use etcd_client::{Client, Error, Txn};
use tokio::time::{Instant, sleep, timeout};

use super::{
    cluster::{Conflict, Reply},
    comparison::compare_twins,
    member::{DENIED, Member},
    members::{Class, Members},
    quota,
    timing::RETRY_TIMEOUT,
};
use crate::{
    backend::{
        leased::{health::state_without_reply, outage::pause},
        status::{Cause, NodeState, StatusReceiver},
        status_sender::StatusSender,
    },
    runtime::RandomSource,
    types::NodeFailure,
};

const MIN_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Monitor {
    member: Arc<Member>,
    status: StatusSender,
    /// The state that was published last.
    published: NodeState,
    /// Whether the member serves requests, but has the `NOSPACE` alarm.
    is_full: bool,
    /// When the first probe of the current series of failures was sent.
    failing_since: Option<Instant>,
}

impl Monitor {
    pub(super) fn new(
        member: Arc<Member>,
        pending_count: Arc<AtomicUsize>,
    ) -> (Self, StatusReceiver) {
        let (status, receiver) = StatusSender::new(
            member.name.clone(),
            Arc::clone(&member.in_flight),
            Class::Renew.capacity(),
            pending_count,
        );
        let monitor = Self {
            member,
            status,
            published: NodeState::Connecting,
            is_full: false,
            failing_since: None,
        };
        (monitor, receiver)
    }

    /// Probes the member and publishes its state, until the task is aborted.
    ///
    /// A probe reads `key`, or sends `empty_write` after an acquisition was denied. `may_write`
    /// allows a temporary lease, which tests whether two members share their data.
    pub(super) async fn run(
        mut self,
        key: String,
        empty_write: Txn,
        members: Arc<Members>,
        may_write: bool,
    ) {
        loop {
            let sent = Instant::now();
            let probed = self.inspect(&key, &empty_write, &members, may_write).await;
            let conflict = self.member.cluster_ids.conflict();
            self.publish(probed, conflict.as_ref(), &members);
            let interval = self.probe_interval(sent);
            if !matches!(self.published, NodeState::Voting | NodeState::Refused { .. }) {
                self.member.reconnect_if_unresponsive(sent);
            }
            self.publish_conflicts_for(interval, conflict.as_ref(), &members).await;
        }
    }

    /// Probes the member, and returns `Voting` if it serves requests. In that case, also checks that
    /// it shares its data with the other members, and updates `is_full`.
    ///
    /// The probe reads `key`, or sends `empty_write` after an acquisition was denied. `may_write`
    /// allows the comparison with the other members to create a temporary lease.
    async fn inspect(
        &mut self,
        key: &str,
        empty_write: &Txn,
        members: &Members,
        may_write: bool,
    ) -> NodeState {
        // A member that still reports the alarm has replied, so it needs no other probe. `is_full`
        // stays set, which makes `publish` report it as unwritable instead of `Voting`.
        if self.is_full && self.has_quota_alarm().await == Some(true) {
            return NodeState::Voting;
        }

        let probed = if members.was_denied.load(Ordering::Relaxed) {
            self.probe_write(empty_write, members).await
        } else {
            self.probe_read(key).await
        };

        if probed == NodeState::Voting {
            compare_twins(&self.member, &members.all, key, may_write).await;
            // Without a reply, the previous value is kept.
            self.is_full = self.has_quota_alarm().await.unwrap_or(self.is_full);
        } else {
            // The cluster ID that this member last reported may be outdated. It is discarded if
            // another member has since left that cluster.
            self.member.cluster_ids.record_failure(&self.member.name);
            self.is_full = false;
        }
        probed
    }

    /// Publishes a probe's result. A serving member is still unusable if it is full, or if the
    /// members belong to different clusters (a conflict).
    fn publish(&mut self, probed: NodeState, conflict: Option<&Conflict>, members: &Members) {
        let is_serving = probed == NodeState::Voting;
        let state = match (probed, conflict) {
            (NodeState::Voting, Some(conflict)) => {
                NodeState::Refused { why: conflict.reason.clone() }
            }
            (NodeState::Voting, None) if self.is_full => {
                NodeState::Unwritable { why: quota::EXPLANATION.to_owned() }
            }
            (state, _) => state,
        };
        let is_denied = matches!(&state, NodeState::Refused { why } if why.contains(DENIED));
        self.status.publish_with(&state, is_denied.then_some(Cause::Denied), 0, false);

        // Failing calls may succeed in the new state, so they can stop backing off.
        if is_serving && state != self.published {
            members.retries.recover();
        }
        self.published = state;
    }

    /// Returns the time until the next probe. The previous one started at `sent`.
    fn probe_interval(&mut self, sent: Instant) -> Duration {
        if self.published == NodeState::Voting {
            self.failing_since = None;
            return IDLE_INTERVAL;
        }

        let since = *self.failing_since.get_or_insert(sent);
        // Each login costs the server a bcrypt hash, so a refused client has the longest interval at once.
        let is_refused = matches!(self.published, NodeState::Refused { .. });
        let failing_for = if is_refused { Duration::MAX } else { since.elapsed() };
        pause(failing_for, RandomSource::System.percent())
    }

    /// Waits for `interval`, and publishes a change of `conflict`, which is set if the members are known
    /// to belong to different clusters.
    ///
    /// The wait ends early on such a change, or if a request to this member fails while it is healthy.
    /// It always lasts for at least `MIN_INTERVAL`.
    async fn publish_conflicts_for(
        &mut self,
        interval: Duration,
        conflict: Option<&Conflict>,
        members: &Members,
    ) {
        let is_healthy = self.published == NodeState::Voting;
        tokio::select! {
            () = sleep(interval.saturating_sub(MIN_INTERVAL)) => {}
            () = self.member.suspected.notified(), if is_healthy => {}
            () = self.member.cluster_ids.changed(conflict) => {
                // The member must not appear to vote while the others are refused.
                if is_healthy {
                    let conflict = self.member.cluster_ids.conflict();
                    self.publish(NodeState::Voting, conflict.as_ref(), members);
                }
            }
        }
        sleep(MIN_INTERVAL).await;
    }

    /// Returns `None` if the member does not reply.
    async fn has_quota_alarm(&self) -> Option<bool> {
        let check = Box::pin(quota::is_exceeded(&self.member));
        timeout(self.member.reply_delay(), check).await.ok()?.ok()
    }

    async fn probe_read(&mut self, key: &str) -> NodeState {
        let read = |client: Arc<Client>| async move { client.kv_client().get(key, None).await };
        self.probe(read).await
    }

    /// Tests the permission to write. After a success, the monitors probe with reads again.
    async fn probe_write(&mut self, txn: &Txn, members: &Members) -> NodeState {
        let write = |client: Arc<Client>| async move { client.kv_client().txn(txn.clone()).await };
        let probed = self.probe(write).await;
        if probed == NodeState::Voting {
            members.was_denied.store(false, Ordering::Relaxed);
        }
        probed
    }

    /// Publishes that the member is unresponsive while the reply is overdue.
    async fn probe<T: Reply, F: Future<Output = Result<T, Error>>>(
        &mut self,
        call: impl Fn(Arc<Client>) -> F,
    ) -> NodeState {
        let limit = self.member.connect_timeout.max(RETRY_TIMEOUT);
        let lookups = &self.member.lookups;
        let mut request = pin!(lookups.timeout(limit, Box::pin(self.member.call(&call))));
        let reply = if let Ok(reply) = timeout(self.member.reply_delay(), &mut request).await {
            reply
        } else {
            self.published = state_without_reply(lookups);
            self.status.publish(&self.published);
            request.await
        };

        match reply {
            Some(Ok(_)) => NodeState::Voting,
            Some(Err(NodeFailure::Unfit { reason })) => NodeState::Refused { why: reason },
            Some(Err(NodeFailure::Timeout { .. })) | None => state_without_reply(lookups),
            Some(Err(cause)) => NodeState::Unreachable { cause },
        }
    }
}
