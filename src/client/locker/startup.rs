//! Makes the first calls of a lazily connected client wait as `connect` does.

use std::{sync::Arc, time::Duration};

use tokio::sync::OnceCell;

use crate::{
    backend::{
        interface::{Backend, Pending},
        status::{NodeEvents, NodeState},
    },
    runtime::{Clock, Moment, resolver::Resolver},
    types::ConnectError,
};

/// How long after the connect timeout a server that has just started can still be in its bootstrap.
const MAX_BOOTSTRAP: Duration = Duration::from_secs(12);
/// The extra time that `connect` allows for slow lookups of host names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The wait for a client's first connections. It happens at most once, so later outages cause no delay.
pub(in crate::client) struct Startup {
    clock: Clock,
    /// The connect timeout counts from the creation of the client.
    deadline: Moment,
    resolver: Arc<Resolver>,
    finished: OnceCell<()>,
}

impl Startup {
    pub(in crate::client) fn new(
        clock: Clock,
        connect_timeout: Duration,
        resolver: Arc<Resolver>,
    ) -> Self {
        Self {
            clock,
            deadline: clock.now().plus(connect_timeout),
            resolver,
            finished: OnceCell::new(),
        }
    }

    /// Waits on behalf of `connect`, after which no call waits.
    pub(in crate::client) async fn connect(
        &self,
        backend: &dyn Backend,
        limit: Duration,
    ) -> Result<(), ConnectError> {
        let mut connected = backend.connected(limit).await;
        if self.awaits_lookup(backend) {
            connected = backend.connected(LOOKUP_TIMEOUT).await;
            if let Err(ConnectError::NoQuorum { waited, .. }) = &mut connected {
                *waited = waited.saturating_add(limit);
            }
        }
        self.finished.set(()).ok();
        connected
    }

    /// Waits until the client has connected or failed to. The caller's request reports any failure.
    pub(in crate::client) async fn wait(&self, backend: &dyn Backend) {
        if !self.finished.initialized() {
            // Boxed to keep the futures of acquisitions small.
            Box::pin(self.finished.get_or_init(|| self.wait_for_nodes(backend))).await;
        }
    }

    /// Delays a request by [`wait`](Self::wait), without enlarging it once the client has started.
    pub(in crate::client) fn before<'a, T: 'a>(
        &'a self,
        backend: &'a dyn Backend,
        request: Pending<'a, T>,
    ) -> Pending<'a, T> {
        if self.finished.initialized() {
            return request;
        }
        Box::pin(async move {
            self.wait(backend).await;
            request.await
        })
    }

    /// Waits until a quorum of nodes is ready, too many nodes have failed, or the connect timeout
    /// ends at `self.deadline`. A slow DNS lookup extends the deadline by `LOOKUP_TIMEOUT`.
    async fn wait_for_nodes(&self, backend: &dyn Backend) {
        let now = self.clock.now();
        let nodes = backend.nodes();
        let quorum = backend.quorum_size();

        // Only calls during the client's startup wait here. The startup lasts `MAX_BOOTSTRAP` beyond
        // the deadline, because a new server may need that long to become ready. After that, a missing
        // quorum is an ordinary outage.
        let is_startup_over = now >= self.deadline.plus(MAX_BOOTSTRAP);
        let are_shards_ready = backend.shards().iter().all(|shard| is_ready(&**shard));
        if is_ready(backend) && are_shards_ready || is_startup_over {
            return;
        }

        tracing::debug!("waiting for the client's first connections");
        let mut events = NodeEvents::new(nodes.iter().copied());
        let usable = || nodes.iter().filter(|node| !has_failed(&node.status().state)).count();
        // Resolves once the nodes that have not failed are too few for a quorum, or the events end.
        let too_many_failed = async {
            while usable() >= quorum {
                if events.next().await.is_none() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            () = too_many_failed => {}
            _ = backend.connected(self.deadline.since(now)) => {}
        }

        if self.awaits_lookup(backend) {
            tracing::debug!("extending the wait for connections because of a slow lookup");
            let left = self.deadline.plus(LOOKUP_TIMEOUT).since(self.clock.now());
            backend.connected(left).await.ok();
        }
    }

    fn awaits_lookup(&self, backend: &dyn Backend) -> bool {
        let has_slow_lookups = self.resolver.has_caused_delay() || backend.has_slow_lookups();
        has_slow_lookups && !is_ready(backend)
    }
}

fn is_ready(backend: &dyn Backend) -> bool {
    backend.nodes().iter().filter(|node| node.is_voting()).count() >= backend.quorum_size()
}

fn has_failed(state: &NodeState) -> bool {
    matches!(state, NodeState::Unreachable { .. } | NodeState::Refused { .. } | NodeState::ShutDown)
}
