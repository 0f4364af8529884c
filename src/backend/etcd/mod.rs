//! The same locks on etcd, for those who run it anyway. Needs the feature `etcd`, and `protoc` to build.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use quorumlock::{LockOptions, etcd::Etcd};
//!
//! let etcd = Etcd::connect(["http://10.0.0.1:2379", "http://10.0.0.2:2379"]).await?;
//!
//! let guard = etcd.acquire("orders:42").await?; // waits until it is free, then renews it
//! println!("writes with {}", guard.token()); // what it writes to refuses earlier holders
//! guard.release().await?;
//!
//! // The same in one call. The work is dropped if the lock is lost.
//! etcd.with_lock("orders:42", LockOptions::new(), async |_guard| { /* … */ }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Options, errors and what they mean are those of [`Locker`](crate::Locker). In errors a node is a member of the
//! cluster, and the answer of one is enough.
//!
//! The keys of a lock are `quorumlock/lock/<name>/<number>`. A role needs to read and write below `quorumlock/`.
//! `docs/guarantees.md` says what else is different on etcd.

// With the Redis modes it shares errors, options, loss and `while_held`. `with_lock`, `once` and `lead` are written
// again: generic over the guards they would be longer than both.

mod dispatcher;
mod member;
mod members;
mod lease;
mod renewal;
mod queue;
mod guard;
mod jobs;

use std::{
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

pub use etcd_client;
use etcd_client::{Client, ConnectOptions};
use tokio::runtime::Handle;

pub use self::guard::EtcdGuard;
use self::{
    lease::Spare,
    member::Member,
    members::{Class, Members, RETRY_TIMEOUT},
    queue::PREFIX,
    renewal::Renewals,
};
use crate::{
    backend::{
        local_queue::LocalQueues,
        metrics::{self, Waiting},
    },
    client::with_lock::while_held,
    runtime::{
        clock::Clock,
        spawn::{Placement, Spawner},
    },
    types::{
        error::{AcquireError, ConnectError, WithLockError},
        identity,
        node::NodeFailure,
        options::{Defaults, LockOptions},
        report::NodeOutcome,
        resource::Resource,
    },
};

/// Locks on an etcd cluster. Cheap to clone; clones share the connections.
///
/// A client that connects on a multi-threaded runtime runs its connections and renewals on a dedicated thread, so a
/// blocked worker does not cost a lock. A hung process therefore keeps its locks unless [`LockOptions::max_hold`] is set.
/// On a current-thread runtime, the client runs on that runtime.
///
/// The thread stops when the last clone and guard are dropped, or when the connecting runtime shuts down. After a
/// shutdown, acquisitions return [`AcquireError::RuntimeEnded`] and held locks expire.
#[derive(Clone)]
pub struct Etcd {
    shared: Arc<Shared>,
}

struct Shared {
    members: Arc<Members>,
    renewals: Renewals,
    local_queues: LocalQueues,
    spares: Mutex<Vec<Spare>>,
    clock: Clock,
    spawner: Spawner,
    /// What the client is called in the keys of its locks.
    identity: String,
}

/// Leaves time to renew a lock with another member when one does not answer.
const SHORTEST_TTL: Duration = Duration::from_secs(3);

impl Etcd {
    /// Connects to a cluster, given by the URLs of its members: `[http://][user:password@]host:port`.
    ///
    /// One member that answers is enough; the others are used when it fails. `https` needs the feature `rustls`, and
    /// trusts the certificates that the system trusts.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]: URLs that cannot be used, a refused login, or no answer within 5 s.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes what was opened.
    pub async fn connect<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
    ) -> Result<Self, ConnectError> {
        let urls: Vec<U> = urls.into_iter().collect();
        let options = ConnectOptions::new();
        #[cfg(feature = "rustls")]
        let options = if urls.iter().any(|url| url.as_ref().starts_with("https:")) {
            options.with_tls(etcd_client::TlsOptions::new().with_enabled_roots())
        } else {
            options
        };
        Self::connect_with(urls, options).await
    }

    /// Connects with options of one's own, as certificates. A login in a URL comes before theirs.
    ///
    /// An expired auth token is always refreshed, regardless of `options`.
    ///
    /// # Errors
    ///
    /// As for [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// As for [`connect`](Self::connect).
    pub async fn connect_with<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
        options: ConnectOptions,
    ) -> Result<Self, ConnectError> {
        let members = urls.into_iter().map(|url| Member::new(url.as_ref(), options.clone()));
        let members = members.collect::<Result<Vec<Member>, _>>()?;
        if members.is_empty() {
            return Err(ConnectError::NoNodes);
        }
        let runtime = Handle::try_current().map_err(|_| ConnectError::NoRuntime)?;
        metrics::describe();
        let spawner: Spawner = Spawner::placed(&Placement::Auto, runtime)
            .map_err(|error| ConnectError::IoThread { cause: error.to_string() })?;
        let members: Arc<Members> = Arc::new(Members::new(members, spawner.clone()));
        let shared = Shared {
            renewals: Renewals::start(&spawner, Arc::clone(&members)),
            members,
            local_queues: LocalQueues::of_waiters(),
            spares: Mutex::default(),
            clock: Clock::System,
            spawner,
            identity: identity::of_process(),
        };
        // Connections open when they are needed, and only a question tells what the login may do.
        let read = async |client: Arc<Client>| client.kv_client().get(PREFIX, None).await;
        if let Err(nodes) = shared.members.call(Class::Acquire, RETRY_TIMEOUT, read).await {
            let last = nodes.0.last().cloned().map(|last| (last.node, last.outcome));
            if let Some((node, NodeOutcome::Failed(NodeFailure::Unfit { reason }))) = last {
                return Err(ConnectError::Unfit { node, reason });
            }
            return Err(ConnectError::NoQuorum {
                connected: 0,
                quorum: 1,
                waited: RETRY_TIMEOUT,
                nodes,
            });
        }
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Acquires the lock, waiting until it is free, for 30 s at most. Waiters get it first come, first served.
    ///
    /// At most 100 tasks of a client wait in etcd for one name. Further tasks queue locally, in order.
    ///
    /// # Errors
    ///
    /// [`AcquireError`]. On any error nothing is held.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future gives up its place in the queue, in the background.
    pub async fn acquire(&self, name: &str) -> Result<EtcdGuard, AcquireError> {
        self.acquire_with(name, LockOptions::new()).await
    }

    /// Acquires the lock if it is free.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    ///
    /// As for [`acquire`](Self::acquire).
    pub async fn try_acquire(&self, name: &str) -> Result<EtcdGuard, AcquireError> {
        self.acquire_with(name, LockOptions::new().wait_timeout(Duration::ZERO)).await
    }

    /// Acquires the lock with options of its own. The ttl is rounded up to whole seconds, and is 3 s at least.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire).
    ///
    /// # Cancel safety
    ///
    /// As for [`acquire`](Self::acquire).
    pub async fn acquire_with(
        &self,
        name: &str,
        options: LockOptions,
    ) -> Result<EtcdGuard, AcquireError> {
        let mut params = Defaults::default().params(options)?;
        params.ttl = whole_seconds(params.ttl).max(SHORTEST_TTL);
        let resource = Resource::new("", name)?;
        let waiting = Waiting::new(name);
        let claim = self.shared.acquire(name, params).await;
        waiting.ended(&claim);
        Ok(EtcdGuard { claim: claim?, resource })
    }

    /// Acquires the lock, runs `body` under it, and releases it: as [`Locker::with_lock`](crate::Locker::with_lock).
    ///
    /// # Errors
    ///
    /// [`WithLockError`], with what the body returned if it ran to its end.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future drops the body and releases in the background.
    pub async fn with_lock<T, F>(
        &self,
        name: &str,
        options: LockOptions,
        body: F,
    ) -> Result<T, WithLockError<T>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> T,
    {
        let mut guard = self.acquire_with(name, options).await.map_err(WithLockError::Acquire)?;
        let lease = Arc::clone(&guard.claim.lease);
        let value = while_held(&lease, pin!(body(&mut guard))).await;
        let released = guard.release().await;
        match (value, released) {
            (Some(value), Ok(())) => Ok(value),
            (Some(value), Err(error)) => Err(WithLockError::Release { value, error }),
            (None, _) => Err(WithLockError::Lost),
        }
    }
}

/// The span as etcd counts it.
fn whole_seconds(span: Duration) -> Duration {
    Duration::from_secs(span.as_secs().saturating_add(u64::from(span.subsec_nanos() > 0)))
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Etcd").finish_non_exhaustive()
    }
}
