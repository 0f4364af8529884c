//! The state that a client shares with its guards, and its shutdown.

use std::sync::{Arc, Once};

use tokio_util::task::AbortOnDropHandle;

use super::{
    keys::Keys,
    lease::{Lease, LeasePool},
    member::Member,
    members::{Class, Members},
    monitor::Monitor,
};
use crate::{
    backend::{
        interface::RecordKind,
        leased::{
            health::{DRAIN_TIMEOUT, wait_for_shutdown},
            renewal::Renewals,
        },
        local_queue::LocalQueues,
        status::StatusReceiver,
    },
    runtime::{clock::Clock, spawn::Environment},
    types::report::Drained,
};

pub(super) struct Session {
    pub(super) members: Arc<Members>,
    pub(super) leases: Arc<LeasePool>,
    pub(super) renewals: Renewals<Lease>,
    pub(super) local_queues: LocalQueues,
    pub(super) nodes: Vec<StatusReceiver>,
    pub(super) keys: Keys,
    pub(super) clock: Clock,
    /// The value of every key that the client writes.
    pub(super) identity: String,
    pub(super) inspect_only: bool,
    monitors: Vec<AbortOnDropHandle<()>>,
    shutdown: Once,
}

impl Session {
    pub(super) fn start(
        members: Vec<Arc<Member>>,
        keys: Keys,
        inspect_only: bool,
        environment: &Environment,
    ) -> Self {
        let Environment { spawner, clock, identity, .. } = environment;
        let members: Arc<Members> = Arc::new(Members::new(members, spawner));
        let leases: Arc<LeasePool> = Arc::new(LeasePool::new(Arc::clone(&members), *clock));
        let monitor = |member: &Arc<Member>| {
            let (monitor, status): (Monitor, StatusReceiver) =
                Monitor::new(Arc::clone(member), Arc::clone(&leases.pending_revocations));
            let probes = monitor.run(keys.directory(RecordKind::Lock));
            (AbortOnDropHandle::new(spawner.spawn(probes)), status)
        };
        let (monitors, nodes) = members.all.iter().map(monitor).unzip();
        let throttled: Arc<Members> = Arc::clone(&members);
        Self {
            renewals: Renewals::start(spawner, Class::Renew.capacity(), move |is_paused: bool| {
                throttled.pause_grants(is_paused);
            }),
            members,
            leases,
            local_queues: LocalQueues::of_waiters(),
            nodes,
            keys,
            clock: *clock,
            identity: identity.clone(),
            inspect_only,
            monitors,
            shutdown: Once::new(),
        }
    }

    pub(super) async fn shut_down(self: &Arc<Self>) -> Drained {
        self.shutdown.call_once(|| {
            // Holders must see the loss before their keys are deleted.
            self.renewals.shut_down();
            self.members.dispatcher.submit(Arc::clone(self).drain());
        });
        wait_for_shutdown(&self.nodes).await;
        let pending: usize = self.leases.count_in_use();
        let members = self.members.all.iter().filter(|_| pending > 0);
        Drained { unanswered: members.map(|member| (member.name.clone(), pending)).collect() }
    }

    async fn drain(self: Arc<Self>) {
        self.leases.revoke_all(DRAIN_TIMEOUT).await;
        self.monitors.iter().for_each(AbortOnDropHandle::abort);
        self.members.all.iter().for_each(|member| member.close());
        self.members.dispatcher.stop();
    }
}
