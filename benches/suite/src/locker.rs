//! A common acquire/release interface for the compared lock implementations.

use std::{fmt, sync::Arc, time::Duration};

use distributed_lock_core::traits::{DistributedLock, LockHandle, LockProvider};
use distributed_lock_redis::{RedisLockHandle, RedisLockProvider};
use quorumlock::{FencedGuard, LockGuard, LockOptions, Locker, LockerBuilder, RunError};
use rand::RngExt;
use redis::aio::MultiplexedConnection;
use rslock::LockManager;
use tokio::task::yield_now;

#[cfg(feature = "etcd")]
use crate::baselines::etcd::Session;
use crate::{
    baselines::{postgres::Baseline, sqlx::LeaseTable},
    error::Failure,
    shared,
};

/// The default TTL for all scenarios.
pub const TTL: Duration = Duration::from_secs(10);
/// The maximum retry delay for peers without built-in waiting. Matches the `rslock` default.
pub const RETRY: Duration = Duration::from_millis(200);

/// A lock implementation under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// This library. Its pair is `run` with a new name.
    Ours,
    /// This library's unfenced `acquire` and `release`, on a reused name.
    Acquire,
    /// Like `Ours`, with `release_in_background`.
    Dropped,
    /// Like `Acquire`, on the caller's runtime instead of the I/O thread.
    OnRuntime,
    /// Like `Ours`, with `run_shared`.
    Shared,
    /// Like `Ours`, in the [previous release](crate::previous).
    Previous,
    Rslock,
    /// rslock, and an `INCR` on the first server for a token.
    Counted,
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
        Self::Acquire,
        Self::Dropped,
        Self::OnRuntime,
        Self::Shared,
        Self::Rslock,
        Self::Counted,
        Self::Distributed,
        #[cfg(feature = "etcd")]
        Self::Etcd,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Ours => "quorumlock",
            Self::Acquire => "quorumlock, acquire",
            Self::Dropped => "quorumlock, release_in_background",
            Self::OnRuntime => "quorumlock, runtime(handle)",
            Self::Shared => "quorumlock, run_shared",
            Self::Previous => "previous release",
            Self::Rslock => "rslock",
            Self::Counted => "rslock with INCR",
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
            Self::Ours
            | Self::Acquire
            | Self::Dropped
            | Self::OnRuntime
            | Self::Shared
            | Self::Previous => &["eval", "evalsha", "subscribe", "unsubscribe", "ping"],
            Self::Rslock | Self::Counted => &["set", "eval", "evalsha", "incr"],
            Self::Distributed => &["set", "eval"],
            #[cfg(feature = "etcd")]
            Self::Etcd | Self::OnEtcd => &[],
        }
    }
}

impl From<Kind> for String {
    fn from(kind: Kind) -> Self {
        kind.name().to_owned()
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A client of one lock implementation. Cheap to clone.
#[derive(Clone)]
pub enum AnyLocker {
    Ours(Locker),
    Acquire(Locker),
    /// Only runs pairs.
    Shared(Locker),
    /// Like `Shared`, but every pair uses this name.
    Overlapping(Locker, &'static str),
    Sql(Arc<Baseline>),
    /// Only runs uncontended pairs.
    Table(Arc<tokio::sync::Mutex<LeaseTable>>),
    Rslock(LockManager),
    /// Only runs uncontended pairs.
    Counted(LockManager, MultiplexedConnection),
    Distributed(Arc<RedisLockProvider>),
    #[cfg(feature = "etcd")]
    Etcd(Arc<Session>),
}

/// A held lock. Large variants are boxed so that they do not inflate this library's memory figures.
pub enum Held {
    Ours(LockGuard),
    Sql(Box<str>),
    Rslock(Box<rslock::Lock>),
    Distributed(Box<RedisLockHandle>),
    #[cfg(feature = "etcd")]
    Etcd(Vec<u8>),
}

impl AnyLocker {
    /// Connects to the servers. One URL selects single-node mode.
    pub async fn connect(kind: Kind, urls: &[String], ttl: Duration) -> Result<Self, Failure> {
        Ok(match kind {
            Kind::Ours => Self::Ours(open(kind, urls, ttl).await?),
            Kind::Acquire | Kind::OnRuntime => Self::Acquire(open(kind, urls, ttl).await?),
            Kind::Dropped => {
                let options = LockOptions::new().release_in_background(true);
                Self::Ours(open(kind, urls, ttl).await?.with_options(options))
            }
            Kind::Shared => Self::Shared(open(kind, urls, ttl).await?),
            Kind::Previous => return Err("the previous release is a separate program".into()),
            Kind::Rslock => Self::Rslock(LockManager::new(urls.to_vec())),
            Kind::Counted => {
                let client = redis::Client::open(urls[0].as_str())?;
                let counter = client.get_multiplexed_async_connection().await?;
                Self::Counted(LockManager::new(urls.to_vec()), counter)
            }
            Kind::Distributed => {
                let builder = RedisLockProvider::builder().urls(urls).expiry(ttl);
                // Scale the peer's defaults, which assume a 30 s TTL.
                let builder = builder.extension_cadence(ttl / 3).min_validity(ttl * 9 / 10);
                Self::Distributed(Arc::new(builder.build().await?))
            }
            #[cfg(feature = "etcd")]
            Kind::Etcd => Self::Etcd(Arc::new(Session::connect(urls, ttl).await?)),
            #[cfg(feature = "etcd")]
            Kind::OnEtcd => Self::Ours(open(kind, &etcd_urls(urls), ttl).await?),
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

    /// Returns `true` if each task keeps one lock name. A lease table needs a row per name.
    pub fn reuses_names(&self) -> bool {
        matches!(self, Self::Acquire(_) | Self::Sql(_) | Self::Table(_))
    }

    /// Acquires and releases a lock, with one `.await` in between.
    pub async fn pair(&self, name: &str) -> Result<(), Failure> {
        match self {
            Self::Ours(locker) => Ok(run(locker, name).await?),
            Self::Shared(locker) => shared::run(locker, name).await,
            Self::Overlapping(locker, name) => shared::run(locker, name).await,
            Self::Sql(baseline) => baseline.pair(name).await,
            Self::Table(table) => table.lock().await.pair(name, TTL).await,
            Self::Counted(manager, counter) => {
                let lock = manager.acquire_no_guard(name.as_bytes(), TTL).await?;
                redis::cmd("INCR").arg("token").query_async::<u64>(&mut counter.clone()).await?;
                yield_now().await;
                lock.release().await;
                Ok(())
            }
            _ => {
                let held = self.acquire(name).await?;
                yield_now().await;
                self.release(held).await
            }
        }
    }

    /// Waits until the lock is acquired.
    pub async fn acquire(&self, resource: &str) -> Result<Held, Failure> {
        match self {
            Self::Ours(locker) | Self::Acquire(locker) => {
                Ok(Held::Ours(locker.acquire(resource).await?))
            }
            Self::Rslock(manager) => {
                Ok(Held::Rslock(manager.acquire_no_guard(resource.as_bytes(), TTL).await?.into()))
            }
            // This peer's `acquire` makes only one attempt.
            Self::Distributed(provider) => loop {
                if let Ok(Some(handle)) = provider.create_lock(resource).try_acquire().await {
                    return Ok(Held::Distributed(handle.into()));
                }
                let delay = rand::rng().random_range(Duration::ZERO..RETRY);
                tokio::time::sleep(delay).await;
            },
            Self::Shared(_) | Self::Overlapping(..) | Self::Table(_) | Self::Counted(..) => {
                Err("this client only runs pairs".into())
            }
            Self::Sql(baseline) => {
                baseline.acquire(resource).await?;
                Ok(Held::Sql(resource.into()))
            }
            #[cfg(feature = "etcd")]
            Self::Etcd(session) => Ok(Held::Etcd(session.lock(resource).await?)),
        }
    }

    /// Stops background tasks.
    pub async fn shutdown(self) {
        match self {
            Self::Ours(locker)
            | Self::Acquire(locker)
            | Self::Shared(locker)
            | Self::Overlapping(locker, _) => {
                locker.shutdown().await;
            }
            _ => {}
        }
    }

    pub async fn release(&self, held: Held) -> Result<(), Failure> {
        match (self, held) {
            (_, Held::Ours(guard)) => guard.release().await?,
            (Self::Sql(baseline), Held::Sql(name)) => baseline.release(&name).await?,
            (_, Held::Rslock(lock)) => lock.release().await,
            (_, Held::Distributed(handle)) => handle.release().await?,
            #[cfg(feature = "etcd")]
            (Self::Etcd(session), Held::Etcd(key)) => session.unlock(key).await?,
            _ => return Err("a lock of another service".into()),
        }
        Ok(())
    }
}

/// Calls `run` with a closure that awaits once, as real work does.
pub async fn run(locker: &Locker, name: &str) -> Result<(), RunError> {
    let work = async |_: &FencedGuard| {
        yield_now().await;
        Ok(())
    };
    locker.run(name, work).await
}

/// Converts the HTTP URLs of etcd's members to those of this library.
#[cfg(feature = "etcd")]
pub fn etcd_urls(urls: &[String]) -> Vec<String> {
    urls.iter().map(|url| url.replacen("http", "etcd", 1)).collect()
}

/// Configures this library to skip the quarantine of empty servers.
pub fn builder(urls: &[String], ttl: Duration) -> LockerBuilder {
    Locker::builder().urls(&urls.join(",")).ttl(ttl).max_ttl(ttl).new_fleet()
}

/// Connects this library.
pub async fn open(kind: Kind, urls: &[String], ttl: Duration) -> Result<Locker, Failure> {
    let mut builder = builder(urls, ttl);
    if kind == Kind::OnRuntime {
        builder = builder.runtime(tokio::runtime::Handle::current());
    }
    Ok(builder.connect().await?)
}
