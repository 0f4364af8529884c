//! The entry point: a set of nodes to lock on.

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

use tracing::Instrument;

use super::{
    fenced_guard::FencedGuard,
    guard::{Guard, LockGuard},
};
use crate::{
    backend::{
        interface::Backend,
        metrics::{self, Waiting},
        status::{NodeEvents, NodeStatus, StatusReceiver},
    },
    runtime::{clock::Clock, rng::RandomSource, spawn::Environment},
    types::{
        error::AcquireError,
        options::{Defaults, LockOptions, LockParams, OptionsError},
        report::Drained,
        resource::check_name,
    },
};

/// Locks on a fixed set of servers. Cheap to clone; clones share the connections.
///
/// On a multi-threaded runtime, connections and renewal run on a
/// [dedicated thread](crate::LockerBuilder::dedicated_thread). They stop when the last clone and guard are dropped, on
/// [`shutdown`](Self::shutdown), or when the runtime that called `connect` shuts down.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// // `locker` is from `Locker::connect(urls)` or `Locker::single_node(url)`.
/// let guard = locker.acquire("orders:42").await?;
/// println!("ours for {:?}", guard.remaining());
/// assert!(locker.try_acquire("orders:42").await.is_err(), "it is held");
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Locker {
    pub(super) backend: Arc<dyn Backend>,
    defaults: Arc<Defaults>,
    pub(super) clock: Clock,
    pub(super) random: RandomSource,
}

// A panic in the caller cannot leave the backend half-updated.
impl UnwindSafe for Locker {}
impl RefUnwindSafe for Locker {}

impl Locker {
    pub(super) fn new(
        backend: Arc<dyn Backend>,
        defaults: Defaults,
        environment: Environment,
    ) -> Self {
        metrics::describe();
        let Environment { clock, random, .. } = environment;
        Self { backend, defaults: Arc::new(defaults), clock, random }
    }

    /// Acquires the lock, waiting until it is free.
    ///
    /// Gives up after the builder's [`wait`](crate::LockerBuilder::wait), 30 s by default. Waiters of all processes
    /// get the lock first come, first served.
    ///
    /// # Errors
    ///
    /// [`AcquireError`], with what each node said in the last attempt. On any error nothing is held.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    pub async fn acquire(&self, resource: &str) -> Result<LockGuard, AcquireError> {
        self.acquire_as(resource, &const { LockOptions::new() }).await
    }

    /// Acquires the lock in exactly one round, or says why not.
    ///
    /// Takes at most a node timeout: a tenth of the ttl, at most 200 ms, by default. It fails while restarted servers are
    /// quarantined, so a short-lived program should call [`wait_until_ready`](Self::wait_until_ready) first.
    ///
    /// # Errors
    ///
    /// [`AcquireError`], with what each node said. On any error nothing is held.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    pub async fn try_acquire(&self, resource: &str) -> Result<LockGuard, AcquireError> {
        self.acquire_with(resource, LockOptions::new().wait_timeout(Duration::ZERO)).await
    }

    /// Acquires the lock with options of its own.
    ///
    /// Each attempt has an owner id of its own, and its validity is counted from its own start.
    ///
    /// # Errors
    ///
    /// [`AcquireError`], with what each node said in the last attempt, how many attempts there were
    /// and how long they took. On any error nothing is held.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    pub async fn acquire_with(
        &self,
        resource: &str,
        options: LockOptions,
    ) -> Result<LockGuard, AcquireError> {
        self.acquire_as(resource, &options).await
    }

    /// Acquires the lock with a fencing token, waiting until it is free.
    ///
    /// As [`acquire`](Self::acquire). Mostly it takes no longer: a second round is needed only where the
    /// nodes' counters do not agree.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire). Too few nodes that confirm the token are
    /// [`NoQuorum`](AcquireError::NoQuorum).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    pub async fn acquire_fenced(&self, resource: &str) -> Result<FencedGuard, AcquireError> {
        self.acquire_fenced_with(resource, LockOptions::new()).await
    }

    /// Acquires the lock with a fencing token in exactly one attempt, or says why not.
    ///
    /// As [`try_acquire`](Self::try_acquire), and at most one more node timeout.
    ///
    /// # Errors
    ///
    /// As for [`acquire_fenced`](Self::acquire_fenced).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    pub async fn try_acquire_fenced(&self, resource: &str) -> Result<FencedGuard, AcquireError> {
        self.acquire_fenced_with(resource, LockOptions::new().wait_timeout(Duration::ZERO)).await
    }

    /// Acquires the lock with a fencing token and with options of its own.
    ///
    /// # Errors
    ///
    /// As for [`acquire_fenced`](Self::acquire_fenced).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases, in the background, whatever it had set.
    pub async fn acquire_fenced_with(
        &self,
        resource: &str,
        options: LockOptions,
    ) -> Result<FencedGuard, AcquireError> {
        self.acquire_as(resource, &options).await
    }

    pub(super) async fn acquire_as<G: Guard>(
        &self,
        name: &str,
        options: &LockOptions,
    ) -> Result<G, AcquireError> {
        let params: LockParams = self.defaults.params(*options)?;
        check_name(name)?;
        let waiting: Waiting = Waiting::new(name);
        let span = tracing::debug_span!("acquire", lock = name);
        let grant = self.backend.acquire(name, &params, G::IS_FENCED).instrument(span).await;
        waiting.ended(&grant);
        Ok(G::new(grant?, Arc::clone(&self.defaults)))
    }

    pub(super) fn default_params(&self) -> Result<LockParams, OptionsError> {
        self.defaults.params(LockOptions::new())
    }

    /// What is known of each node, in the order in which they were configured.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeStatus> {
        self.backend.nodes().into_iter().map(StatusReceiver::status).collect()
    }

    /// Tells how the nodes are, and then each change, to log it or to page somebody.
    ///
    /// It begins with each node as it is. A slow reader misses states in between, and never the last one. It ends with
    /// this `Locker`, and does not keep it connected.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) {
    /// use quorumlock::NodeState;
    ///
    /// let mut events = locker.node_events();
    /// while let Some(status) = events.next().await {
    ///     if status.state != NodeState::Voting {
    ///         println!("{} for {:?}: {}", status.node, status.since.elapsed(), status.state);
    ///     }
    /// }
    /// # }
    /// ```
    pub fn node_events(&self) -> NodeEvents {
        NodeEvents::new(self.backend.nodes().into_iter())
    }

    /// Ends all connections and tasks, after the releases that are still owed to nodes.
    ///
    /// Waits for nodes that do not answer for at most 2 s, and says what is left. From then on every
    /// acquisition fails with [`AcquireError::ShutDown`]. What is still held is lost: it is released with
    /// the rest, and its guard says so.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the shutdown goes on in the background.
    pub async fn shutdown(&self) -> Drained {
        self.backend.shutdown().await
    }
}

impl fmt::Debug for Locker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locker").field("nodes", &self.nodes()).finish_non_exhaustive()
    }
}
