//! How a program comes to a `Locker`: by URLs, or by a builder.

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

    /// Connects to independent masters, given by their URLs, with default options.
    ///
    /// See [`LockerBuilder::connect`] for how long it waits and for what.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]: URLs that cannot be used, servers that cannot serve, or fewer than a quorum
    /// within 5 s.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes what was opened.
    pub async fn connect<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
    ) -> Result<Self, ConnectError> {
        Self::builder().nodes(urls).connect().await
    }

    /// Connects to one server, or to a deployment that has one master at a time: the same algorithm with one node.
    ///
    /// | URL | leads to |
    /// |---|---|
    /// | `redis://host:6379` | one server |
    /// | `redis-sentinel://host:26379?sentinelServiceName=mymaster` | the master that the sentinels name |
    /// | `redis-cluster://host:6379` | the master that has the locks' slot |
    ///
    /// While that server is away nothing can be locked. After it has restarted with its data, failed over or was
    /// restored, it does not vote for the longest ttl, 10 s by default.
    ///
    /// # Errors
    ///
    /// As for [`connect`](Self::connect).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future closes what was opened.
    pub async fn single_node(url: impl AsRef<str>) -> Result<Self, ConnectError> {
        Self::builder().single_node(url).connect().await
    }

    /// For everything that is not the default.
    pub fn builder() -> LockerBuilder {
        LockerBuilder::new()
    }
}
