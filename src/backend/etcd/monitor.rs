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
    backoff::{GROWTH, pause},
    cluster::Reply,
    comparison::compare_twins,
    member::Member,
    members::{Class, Members},
    quota,
    timing::RETRY_TIMEOUT,
};
use crate::{
    backend::{
        leased::health::state_without_reply,
        status::{NodeState, StatusReceiver},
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
        (Self { member, status }, receiver)
    }

    /// Probes the member and publishes its state, until the task is aborted.
    ///
    /// A probe reads `key`, or sends `empty_write` after an acquisition was denied. `may_write`
    /// allows a temporary lease, which tests whether two members share their data.
    pub(super) async fn run(
        self,
        key: String,
        empty_write: Txn,
        members: Arc<Members>,
        may_write: bool,
    ) {
        let mut is_full = false;
        // The last published state. A probe also publishes and updates it if its reply is overdue.
        let mut previous = NodeState::Connecting;
        let mut failing_since = None;
        loop {
            // 1. Probe the member. `Voting` means that it serves requests, and "full" that it has
            // the `NOSPACE` alarm.
            let sent = Instant::now();
            let is_still_full = is_full && self.is_full().await == Some(true);
            let probed = if is_still_full {
                NodeState::Voting
            } else if members.was_denied.load(Ordering::Relaxed) {
                let probed = self.probe_write(&empty_write, &mut previous).await;
                // The flag stays set only if the write failed.
                members.was_denied.fetch_and(probed != NodeState::Voting, Ordering::Relaxed);
                probed
            } else {
                self.probe_read(&key, &mut previous).await
            };

            // 2. If it serves requests, check that it shares its data with the other members, and
            // whether it is full.
            let is_serving = probed == NodeState::Voting;
            if !is_serving {
                // Drops the member's cluster ID if another member has since left that cluster.
                self.member.cluster_ids.record_failure(&self.member.name);
                is_full = false;
            } else if !is_still_full {
                compare_twins(&self.member, &members.all, &key, may_write).await;
                is_full = self.is_full().await.unwrap_or(is_full);
            }

            // 3. Publish the result. A serving member is still unusable if it is full, or if the
            // members belong to different clusters (a conflict).
            let conflict = self.member.cluster_ids.conflict();
            let state = match (probed, &conflict) {
                (NodeState::Voting, Some(conflict)) => {
                    NodeState::Refused { why: conflict.reason.clone() }
                }
                (NodeState::Voting, None) if is_full => {
                    NodeState::Unwritable { why: quota::EXPLANATION.to_owned() }
                }
                (state, _) => state,
            };
            self.status.publish(&state);
            // Failing calls may succeed in the new state, so they can stop backing off.
            if is_serving && state != previous {
                members.backoff.recover();
            }

            // 4. Wait for the next probe. A failed request to a healthy member or a change in the
            // cluster conflict shortens the wait, but not below `MIN_INTERVAL`.
            let interval = if state == NodeState::Voting {
                failing_since = None;
                IDLE_INTERVAL
            } else {
                let since = *failing_since.get_or_insert(sent);
                // Each login costs the server a bcrypt hash, so a refused client goes straight to
                // the longest interval, which other failures reach after `GROWTH`.
                if matches!(state, NodeState::Refused { .. }) {
                    retry_interval(&members, GROWTH)
                } else {
                    self.member.reconnect_if_unresponsive(sent);
                    retry_interval(&members, since.elapsed())
                }
            };
            tokio::select! {
                () = sleep(interval.saturating_sub(MIN_INTERVAL)) => {}
                () = self.member.suspected.notified(), if failing_since.is_none() => {}
                () = self.member.cluster_ids.changed(conflict.as_ref()) => {}
            }
            sleep(MIN_INTERVAL).await;
            previous = state;
        }
    }

    /// Returns `None` if the member does not reply.
    async fn is_full(&self) -> Option<bool> {
        let check = Box::pin(quota::is_exceeded(&self.member));
        timeout(self.member.reply_delay(), check).await.ok()?.ok()
    }

    async fn probe_read(&self, key: &str, published: &mut NodeState) -> NodeState {
        let read = |client: Arc<Client>| async move { client.kv_client().get(key, None).await };
        self.probe(read, published).await
    }

    async fn probe_write(&self, txn: &Txn, published: &mut NodeState) -> NodeState {
        let write = |client: Arc<Client>| async move { client.kv_client().txn(txn.clone()).await };
        self.probe(write, published).await
    }

    /// Publishes that the member is unresponsive while the reply is overdue, and records that in `published`.
    async fn probe<T: Reply, F: Future<Output = Result<T, Error>>>(
        &self,
        call: impl Fn(Arc<Client>) -> F,
        published: &mut NodeState,
    ) -> NodeState {
        let limit = self.member.connect_timeout.max(RETRY_TIMEOUT);
        let lookups = &self.member.lookups;
        let mut request = pin!(lookups.timeout(limit, Box::pin(self.member.call(&call))));
        let reply = if let Ok(reply) = timeout(self.member.reply_delay(), &mut request).await {
            reply
        } else {
            *published = state_without_reply(lookups);
            self.status.publish(published);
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

fn retry_interval(members: &Members, failing_for: Duration) -> Duration {
    pause(failing_for, members.all.len(), RandomSource::System.percent())
}
