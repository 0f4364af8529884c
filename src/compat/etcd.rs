//! Connects to etcd with `etcd-client`'s own `ConnectOptions`.
//!
//! Most programs do not need this module, because [`Locker::open`] accepts `etcd://` URLs.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! use quorumlock::{
//!     Locker,
//!     etcd::{Etcd, etcd_client::ConnectOptions},
//! };
//!
//! let options = ConnectOptions::new().with_connect_timeout(Duration::from_secs(1));
//! let locker: Locker = Etcd::connect_with(["etcd://10.0.0.1"], options).await?.into();
//! # Ok(())
//! # }
//! ```

use std::{
    borrow::Borrow,
    ops::{ControlFlow, Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

pub use etcd_client;
use etcd_client::ConnectOptions;
use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use super::with_lock::WithLockError;
use crate::{
    backend::interface::Grant,
    client::{
        guard::{Guard, GuardContext, LockGuard, fenced_guard::FencedGuard},
        jobs::once::{Once, OnceError},
        leader::election::LeadError,
        locker::Locker,
    },
    types::{
        AcquireError, ConnectError, DetachError, FencingToken, LockOptions, ReleaseError,
        Retention, Ticket,
    },
};

/// The result of [`Etcd::connect_with`]. Convert it to a [`Locker`] with `into()`.
#[derive(Clone, Debug)]
pub struct Etcd(Locker);

impl Etcd {
    /// Connects to the members of a cluster: `[http://][user:password@]host:port`, or `etcd://` URLs.
    ///
    /// One reachable member is enough. `https` requires the `rustls` feature, and trusts the system's root certificates.
    ///
    /// # Errors
    ///
    /// See [`Locker::open`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::open`].
    #[doc(hidden)]
    pub async fn connect<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
    ) -> Result<Self, ConnectError> {
        Locker::builder().nodes(urls).connect_etcd(None).boxed().await.map(Self)
    }

    /// Connects to the members of a cluster: `[http://][user:password@]host:port`, or `etcd://` URLs.
    ///
    /// Credentials in a URL take precedence over `options`, and expired auth tokens are always refreshed.
    ///
    /// # Errors
    ///
    /// See [`Locker::open`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::open`].
    pub async fn connect_with<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
        options: ConnectOptions,
    ) -> Result<Self, ConnectError> {
        Locker::builder().nodes(urls).connect_etcd(Some(&options)).boxed().await.map(Self)
    }

    /// Acquires the lock, waiting for at most 30 s. Waiters are served in order of arrival.
    ///
    /// # Errors
    ///
    /// See [`Locker::acquire`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::acquire`].
    #[doc(hidden)]
    pub async fn acquire(&self, name: &str) -> Result<EtcdGuard, AcquireError> {
        self.acquire_with(name, LockOptions::new()).await
    }

    /// Acquires the lock if it is free.
    ///
    /// # Errors
    ///
    /// See [`Locker::try_acquire`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::try_acquire`].
    #[doc(hidden)]
    pub async fn try_acquire(&self, name: &str) -> Result<EtcdGuard, AcquireError> {
        self.acquire_with(name, LockOptions::new().wait_timeout(Duration::ZERO)).await
    }

    /// Acquires the lock with custom options. The TTL is rounded up to whole seconds, and to at least 3 s.
    ///
    /// # Errors
    ///
    /// See [`Locker::acquire_with`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::acquire_with`].
    #[doc(hidden)]
    pub async fn acquire_with(
        &self,
        name: &str,
        options: LockOptions,
    ) -> Result<EtcdGuard, AcquireError> {
        self.0.acquire_as(name, &options).boxed().await
    }

    /// Acquires the lock, runs `body` while it is held, and releases it.
    ///
    /// # Errors
    ///
    /// See [`Locker::with_lock`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::with_lock`].
    #[doc(hidden)]
    pub async fn with_lock<T, F>(
        &self,
        name: &str,
        options: LockOptions,
        body: F,
    ) -> Result<T, WithLockError<T>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> T,
    {
        self.0.with_lock_as(name, options, body).await
    }

    /// Runs a job unless it completed within `remember`, which is rounded up to whole seconds, and to at least 2 s.
    ///
    /// # Errors
    ///
    /// See [`Locker::once`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::once`].
    #[doc(hidden)]
    pub async fn once<T, E, F>(
        &self,
        name: &str,
        remember: Duration,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> Result<T, E>,
    {
        self.0.once_as(name, Retention::After(remember), body).await
    }

    /// Runs a job with a cooldown of about one `period`, which must be at least 5 s.
    ///
    /// # Errors
    ///
    /// See [`Locker::once_per`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::once_per`].
    #[doc(hidden)]
    pub async fn once_per<T, E, F>(
        &self,
        name: &str,
        period: Duration,
        body: F,
    ) -> Result<Once<T>, OnceError<T, E>>
    where
        F: AsyncFnOnce(&mut EtcdGuard) -> Result<T, E>,
    {
        self.0.once_as(name, Retention::Period(period), body).await
    }

    /// Runs `term` each time this replica is elected leader, until it returns [`ControlFlow::Break`].
    ///
    /// # Errors
    ///
    /// See [`Locker::lead`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`Locker::lead`].
    #[doc(hidden)]
    pub async fn lead<T, F>(&self, name: &str, term: F) -> Result<T, LeadError>
    where
        F: AsyncFnMut(&mut EtcdGuard) -> ControlFlow<T>,
    {
        self.0.lead_as(name, term).await
    }
}

#[doc(hidden)]
impl Deref for Etcd {
    type Target = Locker;

    fn deref(&self) -> &Locker {
        &self.0
    }
}

impl From<Etcd> for Locker {
    fn from(etcd: Etcd) -> Self {
        etcd.0
    }
}

/// A [`FencedGuard`] for a lock on etcd. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "if unused the lock is released immediately"]
#[clippy::has_significant_drop]
#[doc(hidden)]
pub struct EtcdGuard(FencedGuard);

impl EtcdGuard {
    /// Like [`LockGuard::detach`].
    ///
    /// # Errors
    ///
    /// See [`LockGuard::detach`].
    pub async fn detach(self, keep_for: Duration) -> Result<Ticket, DetachError> {
        self.0.detach(keep_for).await
    }

    /// Returns the fencing token, which is the create revision of the lock's key.
    #[must_use]
    pub fn token(&self) -> FencingToken {
        self.0.token()
    }

    /// Returns the remaining validity, or zero once the lock is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Returns whether the lock is lost. A loss is permanent.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Returns a token that is cancelled when the lock is lost, but not when it is released.
    #[must_use]
    pub fn lost_token(&self) -> CancellationToken {
        self.0.lost_token()
    }

    /// Returns the lock's name.
    #[must_use]
    pub fn resource(&self) -> &str {
        self.0.resource()
    }

    /// Resolves when the lock is lost.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the lock and waits for etcd to confirm it.
    ///
    /// # Errors
    ///
    /// See [`LockGuard::release`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, like [`LockGuard::release`].
    pub async fn release(self) -> Result<(), ReleaseError> {
        self.0.release().await
    }
}

impl Guard for EtcdGuard {
    const IS_FENCED: bool = true;

    fn new(grant: Grant, context: Arc<GuardContext>) -> Self {
        Self(FencedGuard::new(grant, context))
    }
}

impl Deref for EtcdGuard {
    type Target = FencedGuard;

    fn deref(&self) -> &FencedGuard {
        &self.0
    }
}

impl DerefMut for EtcdGuard {
    fn deref_mut(&mut self) -> &mut FencedGuard {
        &mut self.0
    }
}

impl Borrow<FencedGuard> for EtcdGuard {
    fn borrow(&self) -> &FencedGuard {
        &self.0
    }
}

impl From<FencedGuard> for EtcdGuard {
    fn from(guard: FencedGuard) -> Self {
        Self(guard)
    }
}

impl From<EtcdGuard> for FencedGuard {
    fn from(guard: EtcdGuard) -> Self {
        guard.0
    }
}

impl Borrow<LockGuard> for EtcdGuard {
    fn borrow(&self) -> &LockGuard {
        &self.0
    }
}

impl From<EtcdGuard> for LockGuard {
    fn from(guard: EtcdGuard) -> Self {
        guard.0.into()
    }
}
