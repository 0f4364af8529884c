//! The state that a client shares with its guards, and its shutdown.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use tokio::time::timeout;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    keys::Keys,
    lease::LeasePool,
    member::Member,
    members::{Members, POLL_INTERVAL},
    monitor::Monitor,
    renewal::Renewals,
};
use crate::{
    backend::{
        interface::RecordKind,
        local_queue::LocalQueues,
        status::{NodeEvents, StatusReceiver},
    },
    runtime::{clock::Clock, spawn::Environment},
    types::{error::AcquireError, report::Drained},
};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Session {
    pub(super) members: Arc<Members>,
    pub(super) leases: Arc<LeasePool>,
    pub(super) renewals: Renewals,
    pub(super) local_queues: LocalQueues,
    pub(super) nodes: Vec<StatusReceiver>,
    pub(super) keys: Keys,
    pub(super) clock: Clock,
    /// The value of every key that the client writes.
    pub(super) identity: String,
    pub(super) inspect_only: bool,
    monitors: Vec<AbortOnDropHandle<()>>,
    closing: CancellationToken,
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
        Self {
            renewals: Renewals::start(spawner, Arc::clone(&members)),
            members,
            leases,
            local_queues: LocalQueues::of_waiters(),
            nodes,
            keys,
            clock: *clock,
            identity: identity.clone(),
            inspect_only,
            monitors,
            closing: CancellationToken::new(),
            shutdown: Once::new(),
        }
    }

    pub(super) fn check_open(&self) -> Result<(), AcquireError> {
        // Read first, because a shutdown also stops the scheduler.
        let is_stopped: bool = self.renewals.is_stopped();
        if self.closing.is_cancelled() {
            return Err(AcquireError::ShutDown);
        }
        if is_stopped { Err(AcquireError::RuntimeEnded) } else { Ok(()) }
    }

    /// Runs `operation`, and interrupts it if the client shuts down.
    pub(super) async fn while_open<T>(
        &self,
        operation: impl Future<Output = Result<T, AcquireError>>,
    ) -> Result<T, AcquireError> {
        tokio::select! {
            biased;
            () = self.closing.cancelled() => Err(AcquireError::ShutDown),
            result = operation => self.check_open().and(result),
        }
    }

    pub(super) async fn shut_down(self: &Arc<Self>) -> Drained {
        self.shutdown.call_once(|| {
            self.closing.cancel();
            // Holders must see the loss before their keys are deleted.
            self.renewals.shut_down();
            self.members.dispatcher.submit(Arc::clone(self).drain());
        });
        let mut events: NodeEvents = NodeEvents::new(self.nodes.iter());
        let stopped = async { while events.next().await.is_some() {} };
        // The client's runtime may be blocked.
        timeout(DRAIN_TIMEOUT.saturating_add(POLL_INTERVAL), stopped).await.ok();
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
