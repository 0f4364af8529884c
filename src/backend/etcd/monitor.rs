//! Probes each member and publishes its status.
//!
//! A probe is a linearizable read, so it only succeeds if the member can reach a quorum of the cluster.

use std::{
    pin::pin,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use etcd_client::Client;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    member::Member,
    members::{Class, HEDGE_DELAY, RETRY_TIMEOUT},
};
use crate::{
    backend::{
        metrics,
        status::{NodeEvents, NodeState, NodeStatus, Snapshot, StatusReceiver},
    },
    runtime::clock::due_after,
    types::{
        error::ConnectError,
        node::NodeFailure,
        report::{NodeOutcome, NodeReport, NodeReports},
    },
};

const MIN_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Monitor {
    member: Arc<Member>,
    status: watch::Sender<Snapshot>,
}

impl Monitor {
    pub(super) fn new(
        member: Arc<Member>,
        pending_count: Arc<AtomicUsize>,
    ) -> (Self, StatusReceiver) {
        let (status, snapshot) = watch::channel(Snapshot::new());
        let receiver: StatusReceiver = StatusReceiver {
            name: member.name.clone(),
            in_flight: Arc::clone(&member.in_flight),
            max_in_flight: Class::Renew.capacity(),
            pending_count,
            snapshot,
        };
        (Self { member, status }, receiver)
    }

    pub(super) async fn run(self, key: String) {
        loop {
            let sent: Instant = Instant::now();
            let state: NodeState = self.probe(&key).await;
            self.publish(&state);
            // Rejected credentials are retried slowly, because each login costs the server a bcrypt hash.
            if matches!(state, NodeState::Voting | NodeState::Refused { .. }) {
                timeout(IDLE_INTERVAL, self.member.suspected.notified()).await.ok();
            } else {
                self.member.reconnect_if_unresponsive(sent);
            }
            sleep(MIN_INTERVAL).await;
        }
    }

    async fn probe(&self, key: &str) -> NodeState {
        let read = |client: Arc<Client>| async move { client.kv_client().get(key, None).await };
        let limit: Duration = self.member.connect_timeout.max(RETRY_TIMEOUT);
        let mut request = pin!(timeout(limit, self.member.call(&read)));
        let reply = if let Ok(reply) = timeout(HEDGE_DELAY, &mut request).await {
            reply
        } else {
            self.publish(&NodeState::Unresponsive);
            request.await
        };
        match reply {
            Ok(Ok(_)) => NodeState::Voting,
            Ok(Err(NodeFailure::Unfit { reason })) => NodeState::Refused { why: reason },
            Ok(Err(NodeFailure::Timeout { .. })) | Err(_) => NodeState::Unresponsive,
            Ok(Err(cause)) => NodeState::Unreachable { cause },
        }
    }

    fn publish(&self, to: &NodeState) {
        let Some(next) = self.status.borrow().then(to, 0, false) else { return };
        let from: NodeState = self.status.send_replace(next).state;
        metrics::node(self.member.name.as_str(), &from, to);
        tracing::info!(node = %self.member.name, %from, %to, "node changed state");
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.publish(&NodeState::ShutDown);
    }
}

/// Waits until one member is usable and the state of the others is known. Returns that member's index.
pub(super) async fn wait_for_member(
    nodes: &[StatusReceiver],
    limit: Duration,
) -> Result<usize, ConnectError> {
    let (deadline, mut events): (Instant, NodeEvents) =
        (due_after(limit), NodeEvents::new(nodes.iter()));
    loop {
        let is_last: bool = !matches!(timeout_at(deadline, events.next()).await, Ok(Some(_)));
        let observed: Vec<NodeStatus> = nodes.iter().map(StatusReceiver::status).collect();
        if !is_last && observed.iter().any(|node| node.state == NodeState::Connecting) {
            continue;
        }
        if let Some(index) = observed.iter().position(|node| node.state == NodeState::Voting) {
            return Ok(index);
        }
        let mut nodes: NodeReports = NodeReports::new(Vec::new());
        for NodeStatus { node, state, .. } in observed {
            if let NodeState::Refused { why } = state {
                return Err(ConnectError::Unfit { node, reason: why });
            }
            let failure: NodeFailure = if let NodeState::Unreachable { cause } = state {
                cause
            } else {
                NodeFailure::Timeout { after: limit }
            };
            nodes.reports.push(NodeReport { node, outcome: NodeOutcome::Failed(failure) });
        }
        if is_last {
            return Err(ConnectError::NoQuorum { connected: 0, quorum: 1, waited: limit, nodes });
        }
    }
}
