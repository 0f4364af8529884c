//! The entry point: a set of nodes to lock on.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use tokio::task::JoinHandle;
use tracing::Instrument;

use super::{fenced_guard::FencedGuard, guard::LockGuard};
use crate::{
    backend::{
        metrics::{self, Held, Waiting},
        redis::{
            driver::NodeDriver,
            quorum::{
                Quorum,
                attempt::{Granted, acquire},
                lease::Lease,
                renewal::Watchdog,
            },
        },
        status::{NodeEvents, NodeStatus},
    },
    types::{
        error::AcquireError,
        fencing_token::FencingToken,
        node::NodeName,
        options::{Defaults, LockOptions, LockParams},
        resource::Resource,
    },
};

/// Locks on a fixed set of servers. Cheap to clone; clones share the connections.
///
/// On a multi-threaded runtime, connections and renewal run on a
/// [dedicated thread](crate::RedlockBuilder::dedicated_thread). They stop when the last clone and guard are dropped, on
/// [`shutdown`](Self::shutdown), or when the runtime that called `connect` shuts down.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let redlock = quorumlock::Redlock::builder().sim(&cluster).new_fleet().connect().await?;
/// // `redlock` is from `Redlock::connect(urls)` or `Redlock::single_node(url)`.
/// let guard = redlock.acquire("orders:42").await?;
/// println!("ours for {:?}", guard.remaining());
/// assert!(redlock.try_acquire("orders:42").await.is_err(), "it is held");
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Redlock {
    inner: Arc<Inner>,
}

struct Inner {
    quorum: Arc<Quorum>,
    defaults: Arc<Defaults>,
    /// The terms of the last lock. Locks with the same terms share them: a process may hold many.
    last_params: Mutex<Option<Arc<LockParams>>>,
    key_prefix: Box<str>,
    watchdog: Arc<Watchdog>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// What a [`Redlock::shutdown`] left undone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drained {
    /// Nodes that had not answered all releases by the end, and how many releases: what they may
    /// still hold goes with its ttl, counted from when the node executed the acquire.
    pub unanswered: Vec<(NodeName, usize)>,
}

impl Redlock {
    pub(crate) fn new(
        quorum: Quorum,
        defaults: Defaults,
        key_prefix: Box<str>,
        watchdog: Arc<Watchdog>,
        tasks: Vec<JoinHandle<()>>,
    ) -> Self {
        metrics::describe();
        let (quorum, defaults) = (Arc::new(quorum), Arc::new(defaults));
        let (last_params, tasks) = (Mutex::default(), Mutex::new(tasks));
        Self {
            inner: Arc::new(Inner { quorum, defaults, last_params, key_prefix, watchdog, tasks }),
        }
    }

    /// Acquires the lock, waiting until it is free.
    ///
    /// Gives up after the builder's [`wait`](crate::RedlockBuilder::wait), 30 s by default. Waiters of all processes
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
        // Not through `acquire_with`: many tasks may wait, and each would keep options as well.
        let params = self.inner.defaults.params(LockOptions::new())?;
        let (granted, resource) = self.grant(resource, &params, false).await?;
        Ok(self.guard(granted, params, resource))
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
        let params = self.inner.defaults.params(options)?;
        let (granted, resource) = self.grant(resource, &params, false).await?;
        Ok(self.guard(granted, params, resource))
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
        let params = self.inner.defaults.params(options)?;
        let (granted, resource) = self.grant(resource, &params, true).await?;
        let (token, was_raised) = (granted.claim.token(), granted.was_raised);
        let guard = self.guard(granted, params, resource);
        // One that counts has a token when it is granted. Resources refuse 0 once they know another.
        let token = token.unwrap_or(FencingToken::new(0));
        Ok(FencedGuard::new(guard, token, was_raised))
    }

    pub(crate) fn quorum(&self) -> &Quorum {
        &self.inner.quorum
    }

    /// The nodes, and what it takes to look at a lock there.
    pub(crate) fn look_at(
        &self,
        name: &str,
    ) -> Result<(&Quorum, Resource, LockParams), AcquireError> {
        let resource = Resource::new(&self.inner.key_prefix, name)?;
        let params = self.inner.defaults.params(LockOptions::new())?;
        Ok((&self.inner.quorum, resource, params))
    }

    async fn grant(
        &self,
        resource: &str,
        params: &LockParams,
        is_fenced: bool,
    ) -> Result<(Granted, Resource), AcquireError> {
        let Inner { quorum, key_prefix, .. } = &*self.inner;
        let resource = Resource::new(key_prefix, resource)?;
        let waiting = Waiting::new(resource.name());
        let span = tracing::debug_span!("acquire", lock = resource.name());
        let granted =
            acquire(quorum, resource.lock_key(), is_fenced, params).instrument(span).await;
        waiting.ended(&granted);
        Ok((granted?, resource))
    }

    fn guard(&self, granted: Granted, params: LockParams, resource: Resource) -> LockGuard {
        let lease = Lease::new(granted, self.shared(params), Held::new(resource.name()));
        let watched = self.inner.watchdog.watch(lease);
        LockGuard::new(watched, resource, Arc::clone(&self.inner.defaults))
    }

    /// The terms of a lock that is held: those of the last one, if they are the same.
    fn shared(&self, params: LockParams) -> Arc<LockParams> {
        // It has waited.
        let params = LockParams { wait: Duration::ZERO, ..params };
        let mut usual = self.inner.last_params.lock().unwrap_or_else(PoisonError::into_inner);
        let known = usual.take().filter(|usual| **usual == params);
        Arc::clone(usual.insert(known.unwrap_or_else(|| Arc::new(params))))
    }

    /// What is known of each node, in the order in which they were configured.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeStatus> {
        self.inner.quorum.drivers.iter().map(|driver| driver.view().status()).collect()
    }

    /// Tells how the nodes are, and then each change, to log it or to page somebody.
    ///
    /// It begins with each node as it is. A slow reader misses states in between, and never the last one. It ends with
    /// this `Redlock`, and does not keep it connected.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorumlock::Redlock) {
    /// use quorumlock::NodeState;
    ///
    /// let mut events = redlock.node_events();
    /// while let Some(status) = events.next().await {
    ///     if status.state != NodeState::Voting {
    ///         println!("{} for {:?}: {}", status.node, status.since.elapsed(), status.state);
    ///     }
    /// }
    /// # }
    /// ```
    pub fn node_events(&self) -> NodeEvents {
        NodeEvents::new(self.inner.quorum.drivers.iter().map(NodeDriver::view))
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
        self.inner.quorum.is_shut_down.store(true, Ordering::Relaxed);
        self.inner.watchdog.close();
        let drivers = &self.inner.quorum.drivers;
        let left = futures::future::join_all(drivers.iter().map(NodeDriver::shut_down)).await;
        let tasks =
            std::mem::take(&mut *self.inner.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        futures::future::join_all(tasks).await;
        let unanswered = drivers.iter().zip(left).filter(|(_, left)| *left > 0);
        Drained {
            unanswered: unanswered.map(|(driver, left)| (driver.name().clone(), left)).collect(),
        }
    }
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redlock").field("nodes", &self.nodes()).finish_non_exhaustive()
    }
}
