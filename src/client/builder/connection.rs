//! Builder options for TLS, authentication, monitoring and hosted services.

use std::{fmt::Display, sync::Arc};

use futures::{FutureExt, TryFutureExt};

use super::LockerBuilder;
use crate::types::Credentials;
#[cfg(feature = "rustls")]
use crate::types::tls::TlsOptions;

impl LockerBuilder {
    /// Sets a custom CA or client certificate for all connections, including those to sentinels and Cluster nodes.
    ///
    /// Every Redis or etcd URL must have a TLS scheme, such as `rediss://`; otherwise [`connect`](Self::connect) fails.
    /// On PostgreSQL, this option implies `sslmode=verify-full`, unless the URL specifies `verify-ca`.
    #[cfg(feature = "rustls")]
    #[cfg_attr(docsrs, doc(cfg(feature = "rustls")))]
    pub fn tls(mut self, options: TlsOptions) -> Self {
        self.connection.tls = Some(options);
        self
    }

    /// Fetches credentials for every new connection, to support rotating passwords and IAM tokens.
    ///
    /// The callback receives the server's `host:port` or socket path, and its result replaces the URL's password. It is
    /// also used for sentinels that require a password, unless the URL has a `sentinelPassword`.
    ///
    /// It runs on the client's I/O runtime, so it must not block. It should cache tokens, because it is called for each
    /// retry while a server is down. If it fails or exceeds half of [`connect_timeout`](Self::connect_timeout), the
    /// connection is retried. Discovery connections wait for at most 2 s. A callback that times out may keep running for up
    /// to 30 s, so that it can fill its cache. Its error messages appear in the client's errors and logs.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn current_token() -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use quorumlock::{Credentials, Locker};
    ///
    /// let locker = Locker::builder()
    ///     .urls("rediss://redis.internal")
    ///     .credentials(|_address| async {
    ///         current_token().await.map(|token| Credentials::new("locks", token))
    ///     })
    ///     .connect()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn credentials<F, E>(mut self, fetch: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: Display,
    {
        self.connection.credentials = Some(Arc::new(move |address: String| {
            fetch(address).map_err(|error| error.to_string()).boxed()
        }));
        self
    }

    /// Creates a client for monitoring, which stores nothing on the servers and cannot acquire locks.
    ///
    /// An ordinary client claims empty Redis servers for its node list, and advances quarantines. This client only
    /// reports the [state](crate::Locker::nodes) that an ordinary client would reach, so the nodes of a healthy, unused
    /// fleet appear as voting. Explicit deletions, such as [`force_release`](crate::Locker::force_release), still work.
    pub fn inspect_only(mut self) -> Self {
        self.inspect_only = true;
        self
    }

    /// Accepts a single node whose `INFO` has no usable `run_id`, as is common for serverless services.
    ///
    /// The client cannot detect failovers on such a service, so this option **trusts the provider never to lose an
    /// acknowledged write**. If one is lost, two clients can hold a lock with the same fencing token.
    ///
    /// Implies [`existing_fleet`](Self::existing_fleet), so the first lock on an empty database waits for one TTL.
    /// The client never sends `CLIENT KILL`.
    pub fn serverless(mut self) -> Self {
        self.connection.is_serverless = true;
        self
    }
}
