//! A common acquire/release interface for the compared lock implementations.

use std::{error::Error, fmt, sync::Arc, time::Duration};

use distributed_lock_core::traits::{DistributedLock, LockHandle, LockProvider};
use distributed_lock_redis::{RedisLockHandle, RedisLockProvider};
use quorumlock::{FencedGuard, LockGuard, LockOptions, Redlock};
use rand::RngExt;
use rslock::LockManager;

use crate::floor::{Floor, Taken};

pub type Failure = Box<dyn Error + Send + Sync>;

/// The default TTL for all scenarios.
pub const TTL: Duration = Duration::from_secs(10);
/// The maximum retry delay for peers without built-in waiting. Matches the `rslock` default.
const RETRY: Duration = Duration::from_millis(200);

/// A lock implementation under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// This library.
    Ours,
    /// This library, with fencing tokens.
    Fenced,
    /// The raw-command baseline.
    Floor,
    Rslock,
    Distributed,
    #[cfg(feature = "etcd")]
    Etcd,
    /// This library, on etcd.
    #[cfg(feature = "etcd")]
    OnEtcd,
}

impl Kind {
    pub const ALL: &[Self] = &[
        Self::Ours,
        Self::Fenced,
        Self::Floor,
        Self::Rslock,
        Self::Distributed,
        #[cfg(feature = "etcd")]
        Self::Etcd,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Ours => "quorumlock",
            Self::Fenced => "quorumlock, fenced",
            Self::Floor => "bare commands",
            Self::Rslock => "rslock",
            Self::Distributed => "distributed-lock-redis",
            #[cfg(feature = "etcd")]
            Self::Etcd => "etcd",
            #[cfg(feature = "etcd")]
            Self::OnEtcd => "quorumlock, etcd",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// Returns the commands that clients send directly. Redis statistics also count calls within
    /// scripts.
    pub fn commands(self) -> &'static [&'static str] {
        match self {
            Self::Ours | Self::Fenced | Self::Floor => {
                &["eval", "evalsha", "subscribe", "unsubscribe", "ping"]
            }
            Self::Rslock => &["set", "eval", "evalsha"],
            Self::Distributed => &["set", "eval"],
            #[cfg(feature = "etcd")]
            Self::Etcd | Self::OnEtcd => &[],
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A client of one lock implementation. Cheap to clone.
#[derive(Clone)]
pub enum Locker {
    Ours(Redlock),
    Fenced(Redlock),
    Floor(Arc<Floor>),
    Rslock(LockManager),
    Distributed(Arc<RedisLockProvider>),
    #[cfg(feature = "etcd")]
    Etcd(Arc<crate::etcd::Session>),
    #[cfg(feature = "etcd")]
    OnEtcd(quorumlock::etcd::Etcd),
}

/// A held lock. Large variants are boxed so that they do not inflate this library's memory figures.
pub enum Held {
    Ours(LockGuard),
    Fenced(Box<FencedGuard>),
    Floor(Box<Taken>),
    Rslock(Box<rslock::Lock>),
    Distributed(Box<RedisLockHandle>),
    #[cfg(feature = "etcd")]
    Etcd(Vec<u8>),
    #[cfg(feature = "etcd")]
    OnEtcd(Box<quorumlock::etcd::EtcdGuard>),
}

impl Locker {
    /// Connects to the servers. One URL selects single-node mode.
    pub async fn connect(kind: Kind, urls: &[String], ttl: Duration) -> Result<Self, Failure> {
        Ok(match kind {
            Kind::Ours => Self::Ours(redlock(urls, ttl).await?),
            Kind::Fenced => Self::Fenced(redlock(urls, ttl).await?),
            Kind::Floor => Self::Floor(Arc::new(Floor::connect(urls).await?)),
            Kind::Rslock => Self::Rslock(LockManager::new(urls.to_vec())),
            Kind::Distributed => {
                let builder = RedisLockProvider::builder().urls(urls).expiry(ttl);
                // Scale the peer's defaults, which assume a 30 s TTL.
                let builder = builder.extension_cadence(ttl / 3).min_validity(ttl * 9 / 10);
                Self::Distributed(Arc::new(builder.build().await?))
            }
            #[cfg(feature = "etcd")]
            Kind::Etcd => Self::Etcd(Arc::new(crate::etcd::Session::connect(urls, ttl).await?)),
            #[cfg(feature = "etcd")]
            Kind::OnEtcd => Self::OnEtcd(quorumlock::etcd::Etcd::connect(urls).await?),
        })
    }

    /// Returns a client for another contender in this process.
    ///
    /// etcd identifies owners by lease, so each contender needs its own. The other implementations
    /// use an ID per attempt.
    #[cfg_attr(not(feature = "etcd"), expect(clippy::unused_async, reason = "only etcd awaits"))]
    pub async fn contender(&self) -> Result<Self, Failure> {
        match self {
            #[cfg(feature = "etcd")]
            Self::Etcd(session) => Ok(Self::Etcd(Arc::new(session.another().await?))),
            _ => Ok(self.clone()),
        }
    }

    /// Makes one attempt to acquire a lock that is expected to be free.
    pub async fn try_acquire(&self, resource: &str) -> Result<Held, Failure> {
        Ok(match self {
            Self::Ours(redlock) => Held::Ours(redlock.try_acquire(resource).await?),
            Self::Fenced(redlock) => {
                Held::Fenced(redlock.try_acquire_fenced(resource).await?.into())
            }
            Self::Floor(floor) => Held::Floor(floor.acquire(resource, TTL).await?.into()),
            Self::Rslock(manager) => {
                Held::Rslock(manager.lock(resource.as_bytes(), TTL).await?.into())
            }
            Self::Distributed(provider) => {
                let lock = provider.create_lock(resource);
                Held::Distributed(lock.try_acquire().await?.ok_or("not acquired")?.into())
            }
            #[cfg(feature = "etcd")]
            Self::Etcd(session) => Held::Etcd(session.lock(resource).await?),
            #[cfg(feature = "etcd")]
            Self::OnEtcd(etcd) => Held::OnEtcd(etcd.try_acquire(resource).await?.into()),
        })
    }

    /// Waits until the lock is acquired.
    pub async fn acquire(&self, resource: &str) -> Result<Held, Failure> {
        let for_ever = LockOptions::new().wait_timeout(Duration::from_secs(3_600));
        match self {
            Self::Ours(redlock) => Ok(Held::Ours(redlock.acquire_with(resource, for_ever).await?)),
            Self::Fenced(redlock) => {
                Ok(Held::Fenced(redlock.acquire_fenced_with(resource, for_ever).await?.into()))
            }
            Self::Rslock(manager) => {
                Ok(Held::Rslock(manager.acquire_no_guard(resource.as_bytes(), TTL).await?.into()))
            }
            // This peer's `acquire` also makes only one attempt.
            Self::Distributed(_) => loop {
                if let Ok(held) = self.try_acquire(resource).await {
                    return Ok(held);
                }
                let delay = rand::rng().random_range(Duration::ZERO..RETRY);
                tokio::time::sleep(delay).await;
            },
            Self::Floor(_) => self.try_acquire(resource).await,
            #[cfg(feature = "etcd")]
            Self::Etcd(_) => self.try_acquire(resource).await,
            #[cfg(feature = "etcd")]
            Self::OnEtcd(etcd) => {
                Ok(Held::OnEtcd(etcd.acquire_with(resource, for_ever).await?.into()))
            }
        }
    }

    /// Stops background tasks.
    pub async fn shutdown(self) {
        match self {
            Self::Ours(redlock) | Self::Fenced(redlock) => {
                redlock.shutdown().await;
            }
            _ => {}
        }
    }

    pub async fn release(&self, held: Held) -> Result<(), Failure> {
        match (self, held) {
            (_, Held::Ours(guard)) => guard.release().await?,
            (_, Held::Fenced(guard)) => guard.release().await?,
            (Self::Floor(floor), Held::Floor(taken)) => floor.release(*taken).await?,
            (_, Held::Rslock(lock)) => lock.release().await,
            (_, Held::Distributed(handle)) => handle.release().await?,
            #[cfg(feature = "etcd")]
            (Self::Etcd(session), Held::Etcd(key)) => session.unlock(key).await?,
            #[cfg(feature = "etcd")]
            (_, Held::OnEtcd(guard)) => guard.release().await?,
            _ => return Err("a lock of another service".into()),
        }
        Ok(())
    }
}

impl Held {
    /// Returns `true` if the guard reports the lock as lost. `rslock` cannot detect loss.
    pub fn is_lost(&self) -> bool {
        match self {
            Self::Ours(guard) => guard.is_lost(),
            Self::Fenced(guard) => guard.is_lost(),
            Self::Distributed(handle) => *handle.lost_token().borrow(),
            _ => false,
        }
    }
}

async fn redlock(urls: &[String], ttl: Duration) -> Result<Redlock, Failure> {
    let builder = Redlock::builder().ttl(ttl).new_fleet();
    let builder = match urls {
        [url] => builder.single_node(url),
        _ => builder.nodes(urls),
    };
    Ok(builder.connect().await?)
}
