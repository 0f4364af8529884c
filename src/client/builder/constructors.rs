//! Constructors for `Locker`.

use super::LockerBuilder;
use crate::{client::locker::Locker, types::error::ConnectError};

impl Locker {
    /// Connects to one URL or a comma-separated list, with default options. The scheme selects the backend.
    ///
    /// See [`LockerBuilder::urls`] for the supported URLs.
    ///
    /// # Errors
    ///
    /// See [`LockerBuilder::connect`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes its connections.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorumlock::ConnectError> {
    /// let locker = quorumlock::Locker::open("redis://10.0.0.1,redis://10.0.0.2,redis://10.0.0.3").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn open(urls: &str) -> Result<Self, ConnectError> {
        Self::builder().urls(urls).connect().await
    }

    /// Connects to independent Redis masters with default options.
    ///
    /// See [`LockerBuilder::nodes`] for the URL format and [`LockerBuilder::connect`] for startup
    /// behaviour.
    ///
    /// # Errors
    ///
    /// Returns a [`ConnectError`] if a URL is invalid, a server is unsuitable for locking, or no
    /// quorum is reachable within 5 s.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes its connections.
    pub async fn connect<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
    ) -> Result<Self, ConnectError> {
        Self::builder().nodes(urls).connect().await
    }

    /// Connects to a single server, Sentinel deployment or Cluster with default options.
    ///
    /// The client runs the same algorithm as with several masters, with a quorum of one.
    ///
    /// | URL | Server used |
    /// |---|---|
    /// | `redis://host:6379` | one server |
    /// | `redis-sentinel://host:26379?sentinelServiceName=mymaster` | the master reported by the sentinels |
    /// | `redis-cluster://host:6379` | the master that owns the locks' hash slot |
    ///
    /// No locks can be acquired while the master is unavailable. After a restart with persisted
    /// data, a failover or a restore, the master is quarantined: it grants no locks for the longest
    /// TTL in use, 10 s by default.
    ///
    /// # Errors
    ///
    /// See [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes its connections.
    pub async fn single_node(url: impl AsRef<str>) -> Result<Self, ConnectError> {
        Self::builder().single_node(url).connect().await
    }

    /// Returns a builder for configuring the TTL, timeouts, TLS and other options.
    pub fn builder() -> LockerBuilder {
        LockerBuilder::new()
    }
}
