//! The state that a client shares with its guards, and its shutdown.

use std::{
    collections::BTreeMap,
    sync::{Arc, Once, atomic::AtomicUsize},
    time::Duration,
};

use etcd_client::Txn;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{
    cluster::ClusterIds,
    endpoint::Endpoint,
    keys::Keys,
    lease::{Lease, LeasePool},
    member::Member,
    members::{Class, Members},
    monitor::Monitor,
    timing::HEDGE_DELAY,
};
use crate::{
    backend::{
        abandoned::Abandoned,
        interface::{RecordKind, Unanswered},
        leased::{
            attempts::{Attempts, LateAfter},
            health::{DRAIN_TIMEOUT, wait_for_member, wait_for_shutdown},
            renewal::Renewals,
        },
        limits::{headroom::Headroom, local_queue::LocalQueues},
        status::{NodeState, StatusReceiver},
        telemetry::node_outages,
    },
    runtime::{Clock, Environment, Mutex},
    types::ConnectError,
};

/// The transaction that reverts each unfinished attempt to resume a ticket, by its lease.
type Undos = Mutex<BTreeMap<i64, Txn>>;

pub(super) struct Session {
    pub(super) members: Arc<Members>,
    pub(super) leases: Arc<LeasePool>,
    pub(super) renewals: Renewals<Lease>,
    pub(super) abandoned: Abandoned,
    pub(super) attempts: Attempts,
    pub(super) local_queues: LocalQueues,
    pub(super) nodes: Vec<StatusReceiver>,
    pub(super) keys: Keys,
    pub(super) clock: Clock,
    /// The value of every key that the client writes.
    pub(super) identity: String,
    pub(super) inspect_only: bool,
    pub(super) undos: Undos,
    /// The smallest number of reads that etcd has refused in one periodic transaction.
    pub(super) refused_reads: AtomicUsize,
    monitors: Vec<AbortOnDropHandle<()>>,
    shutdown: Once,
}

impl Session {
    /// Spawns a monitor for each member, and the renewal scheduler. Does not wait for a connection.
    pub(super) fn start(
        endpoints: Vec<Endpoint>,
        connect_timeout: Duration,
        keys: Keys,
        inspect_only: bool,
        environment: &Environment,
    ) -> Self {
        let Environment { spawner, clock, identity, .. } = environment;
        // The members share this record, to detect endpoints that belong to different clusters.
        let cluster_ids = Arc::new(ClusterIds::default());
        let member = |endpoint| Member::new(endpoint, connect_timeout, Arc::clone(&cluster_ids));
        let members = endpoints.into_iter().map(member).map(Arc::new).collect();
        let members = Arc::new(Members::new(members, cluster_ids, environment));
        let probe_key = keys.directory(RecordKind::Lock);
        let leases = Arc::new(LeasePool::new(Arc::clone(&members), probe_key.clone(), *clock));

        // Each monitor probes one member. `nodes` receives the states that they publish.
        let may_write = !inspect_only;
        let mut monitors = Vec::new();
        let mut nodes = Vec::new();
        for member in &members.all {
            let (monitor, status) =
                Monitor::new(Arc::clone(member), Arc::clone(&leases.pending_revocations));
            let probes =
                monitor.run(probe_key.clone(), keys.empty_write(), Arc::clone(&members), may_write);
            monitors.push(AbortOnDropHandle::new(spawner.spawn(probes)));
            nodes.push(status);
        }
        node_outages::start_logging(&nodes, spawner);

        // The scheduler pauses new leases while its renewals are backlogged.
        let throttled = Arc::clone(&members);
        let max_renewals = Class::Renew.capacity();
        let on_backlog = move |backlog| throttled.pause_grants(backlog > max_renewals);
        let headroom = Headroom::new(*clock, max_renewals);
        Self {
            renewals: Renewals::start(spawner, max_renewals, headroom, on_backlog),
            members,
            leases,
            // Lowered when etcd refuses a transaction for having too many reads.
            refused_reads: AtomicUsize::new(usize::MAX),
            abandoned: Abandoned::default(),
            attempts: Attempts::start(LateAfter::ETCD, environment),
            local_queues: LocalQueues::of_waiters(),
            nodes,
            keys,
            clock: *clock,
            identity: identity.clone(),
            inspect_only,
            undos: Undos::default(),
            monitors,
            shutdown: Once::new(),
        }
    }

    /// Waits until one member is connected and the state of the others is known.
    pub(super) async fn connected(&self, limit: Duration) -> Result<(), ConnectError> {
        wait_for_member(&self.nodes, limit).await.map(|index| self.members.prefer(index))
    }

    /// Keeps a client that connects lazily from locking before it has compared the clusters of the reachable members.
    pub(super) async fn wait_for_first_probes(&self) {
        let is_connecting = |node: &StatusReceiver| node.status().state == NodeState::Connecting;
        if self.nodes.len() > 1 && self.nodes.iter().any(is_connecting) {
            Box::pin(self.connected(HEDGE_DELAY)).await.ok();
        }
    }

    pub(super) async fn shut_down(self: &Arc<Self>) -> Unanswered {
        self.shutdown.call_once(|| {
            // Holders must see the loss before their keys are deleted.
            self.renewals.shut_down();
            self.attempts.close();
            self.members.retries.disable();
            self.members.dispatcher.submit(Arc::clone(self).drain());
        });

        wait_for_shutdown(&self.nodes).await;
        let pending = self.leases.count_in_use();
        if pending == 0 {
            return Vec::new();
        }
        let members = self.members.all.iter();
        members.map(|member| (member.name.clone(), pending)).collect()
    }

    async fn drain(self: Arc<Self>) {
        // Revoking the lease of an attempt to resume would delete the lock instead of restoring it.
        timeout(DRAIN_TIMEOUT, self.undo_all()).await.ok();
        self.leases.revoke_all(DRAIN_TIMEOUT).await;
        self.monitors.iter().for_each(AbortOnDropHandle::abort);
        self.members.all.iter().for_each(|member| member.close());
        self.members.dispatcher.stop();
    }
}
