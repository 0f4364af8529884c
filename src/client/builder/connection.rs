//! Builder options for TLS, authentication, monitoring and hosted services.

use std::fmt::Display;

use super::LockerBuilder;
#[cfg(feature = "rustls")]
use crate::types::tls::TlsOptions;
use crate::types::{Credentials, credentials::into_callback};

impl LockerBuilder {
    /// Sets a custom CA or client certificate for all connections, including those to sentinels and Cluster nodes.
    ///
    /// Every Redis or etcd URL must have a TLS scheme, such as `rediss://`; otherwise [`connect`](Self::connect) fails.
    /// On PostgreSQL, this option implies `sslmode=verify-full`, unless the URL specifies `verify-ca`.
    ///
    /// If sentinels or Cluster nodes announce an IP address, the server's certificate must be valid
    /// for a host name in the URL or for that address. The client uses the application's default
    /// rustls provider if one is installed, and ring otherwise.
    ///
    /// TLS settings in a fred configuration also apply to all connections, even without the
    /// `rustls` feature. In that case, set the seeds' `tls_server_name` to verify announced IP
    /// addresses. Without the feature, such a connection waits for each address of a host name in
    /// turn.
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
    /// Open connections are not re-authenticated. If the server closes one when its token expires,
    /// the client reconnects and keeps its locks. If the server starts to deny the user, for
    /// example after a `DROP ROLE`, the client calls `callback` again, at first every second, and
    /// changes to the new user. This option works on Redis and PostgreSQL.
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
        self.connection.credentials = Some(into_callback(fetch));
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
    /// The option is tested only against local mocks. Upstash is untested, and
    /// [replicates asynchronously](https://upstash.com/docs/redis/features/consistency), so its failovers can lose a write.
    ///
    /// [`new_fleet`](Self::new_fleet) has no effect, so an empty database is always quarantined.
    /// The client never sends `CLIENT KILL`.
    ///
    /// The option requires a single standalone or Cluster URL. It does not help if `run_id` differs
    /// between connections, because each change still starts a quarantine.
    ///
    /// # Missing `INFO` fields
    ///
    /// Other fields can be missing with or without this option.
    ///
    /// | Missing field | Behaviour |
    /// |---|---|
    /// | `run_id` | The server is refused without `serverless()`. |
    /// | `role`, `loading`, `cluster_enabled` | The server is treated as a ready standalone master until it rejects a command. |
    /// | `redis_version`, `valkey_version` | The version is not checked. |
    /// | `maxmemory_policy` | The server is assumed to evict unless `maxmemory` and `evicted_keys` are 0. |
    /// | `evicted_keys` | Evictions of unprotected locks are not detected. If the field disappears while clients run, the server is quarantined once, unless all locks are protected. |
    /// | `server_time_usec` | The client sends `TIME`, or uses its own clock. |
    /// | `connected_slaves` | The node status reports no replicas. |
    /// | `master_replid2` | Failovers are detected by epoch and `run_id` only. |
    pub fn serverless(mut self) -> Self {
        self.connection.is_serverless = true;
        self
    }
}
