//! The connection that carries the calls of a [`Fence`](crate::fenced::redis::Fence).
//!
//! 1. [`router`] chooses the link for a call, and follows a Cluster's redirections.
//! 2. [`link`] sends the call, and [`health`] decides whether its connection can serve another one.
//!
//! A call is sent again only after a [`Reply::Refused`](call::Reply), which
//! proves that it did not run.

pub(crate) mod call;
mod health;
mod link;
mod router;

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use fred::{
    error::{Error, ErrorKind},
    types::Value,
};
use futures::{FutureExt, future::BoxFuture};

use self::{
    call::{Call, Evaluate},
    router::Router,
};
use super::{ConnectOptions, Endpoint, Remote};
#[cfg(feature = "rustls")]
use crate::types::tls::TlsOptions;
use crate::{
    runtime::is_in_runtime,
    types::{
        ConfigError, Credentials,
        credentials::into_callback,
        redacted,
        urls::{split_scheme, split_urls},
    },
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection attempt must end even if calls may take very long, so that the next one can find
/// a new master.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to the Redis or Valkey deployment that stores fenced data.
///
/// Pass it to the methods of a [`Fence`](crate::fenced::redis::Fence). It works with one server,
/// Sentinel or Cluster. It reconnects, follows failovers and slot migrations, and never repeats a
/// call that may have run.
///
/// Create one per process and clone it. Clones share their connections, which close when the last
/// clone is dropped. Changing a setting returns a separate connection, so do that before you clone it.
/// Calls need a tokio runtime, which should outlive the connection.
///
/// # Limits
///
/// - A call that fails with [`WriteError::Redis`](crate::fenced::redis::WriteError::Redis) may have
///   run, or may still run later, even after the same holder's next call. Stop using that token.
/// - A failover can lose recent writes and fences, because replication is asynchronous. `SENTINEL FAILOVER`
///   also loses the writes of about a second, until a quorum of sentinels reports the new master.
/// - Under Sentinel, a quorum of sentinels must confirm the master after each call. That takes a
///   second round trip, and calls fail while no quorum replies.
/// - While a Cluster slot migrates, a call with a key that has moved or does not exist waits until the
///   whole slot has moved, or fails at its timeout.
/// - The addresses in the URL are trusted. If one can pass to another deployment, data can be written there.
/// - A new client waits for most seeds of a Cluster. With only two, one frozen seed delays its first call by 2 s.
///
/// # Examples
///
/// ```no_run
/// use quorumlock::{FenceConnection, Locker, fenced::redis::Fence};
///
/// # async fn example(locker: Locker) -> Result<(), Box<dyn std::error::Error>> {
/// let redis = FenceConnection::new("redis-cluster://10.0.1.1,10.0.1.2,10.0.1.3")?;
///
/// let guard = locker.acquire_fenced("report").await?;
/// Fence::of("report").set(&redis, "report", "ready", guard.token()).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct FenceConnection(Arc<Inner>);

struct Inner {
    settings: Settings,
    /// Created on first use, because the default TLS settings may be unusable until `tls` replaces them.
    router: OnceLock<Result<Router, ConfigError>>,
}

#[derive(Clone)]
struct Settings {
    url: String,
    timeout: Duration,
    options: ConnectOptions,
}

impl FenceConnection {
    /// Creates a connection from the URL of one server, Sentinel deployment or Cluster, in any form that
    /// [`LockerBuilder::urls`](crate::LockerBuilder::urls) accepts. The first call connects.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Url`] unless `url` is a single, valid Redis URL.
    pub fn new(url: &str) -> Result<Self, ConfigError> {
        let url = only_redis_url(url)?;
        Endpoint::parse(&url)?;

        let options = ConnectOptions::default();
        Ok(Self::with_settings(Settings { url, timeout: DEFAULT_TIMEOUT, options }))
    }

    /// Sets how long a call may take, including any reconnection and redirection. The default is 5 s.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self::with_settings(Settings { timeout, ..self.0.settings.clone() })
    }

    /// Sets a custom CA or client certificate, as [`LockerBuilder::tls`](crate::LockerBuilder::tls) does.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError`] if the URL has no TLS scheme, or if a certificate or key is unusable.
    #[cfg(feature = "rustls")]
    #[cfg_attr(docsrs, doc(cfg(feature = "rustls")))]
    pub fn tls(self, options: TlsOptions) -> Result<Self, ConfigError> {
        let mut settings = self.0.settings.clone();
        settings.options.tls = Some(options);

        let connection = Self::with_settings(settings);
        connection.router()?;
        Ok(connection)
    }

    /// Fetches credentials for every new connection, as
    /// [`LockerBuilder::credentials`](crate::LockerBuilder::credentials) does.
    ///
    /// If the server starts to deny the user, that call fails, and the next one logs in again.
    /// With the default [`timeout`](Self::timeout), `fetch` has 2 s. A slower one keeps running, to fill its cache.
    #[must_use]
    pub fn credentials<F, E>(self, fetch: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Credentials, E>> + Send + 'static,
        E: fmt::Display,
    {
        let mut settings = self.0.settings.clone();
        settings.options.credentials = Some(into_callback(fetch));
        Self::with_settings(settings)
    }

    fn with_settings(settings: Settings) -> Self {
        Self(Arc::new(Inner { settings, router: OnceLock::new() }))
    }

    fn router(&self) -> Result<&Router, ConfigError> {
        let router = self.0.router.get_or_init(|| self.0.settings.router());
        router.as_ref().map_err(ConfigError::clone)
    }

    async fn call(&self, call: &Call<'_>) -> Result<Value, Error> {
        if !is_in_runtime() {
            return Err(Error::new(ErrorKind::Config, "a fenced call needs a tokio runtime"));
        }
        let router =
            self.router().map_err(|error| Error::new(ErrorKind::Config, error.to_string()))?;
        router.call(call).await
    }
}

impl Settings {
    fn router(&self) -> Result<Router, ConfigError> {
        // An attempt outlives a call with a short timeout. Otherwise it ends before the call that
        // started it, so that the call can report the cause.
        let timeout = self.timeout.clamp(DEFAULT_TIMEOUT, MAX_CONNECT_TIMEOUT).mul_f64(0.8);
        let options = ConnectOptions { timeout, ..self.options.clone() };
        let node = Remote::single(Endpoint::parse(&self.url)?, &options, "")?;
        Ok(Router::new(node, self.timeout))
    }
}

/// Refuses the lists and the other backends that a `Locker` accepts.
fn only_redis_url(text: &str) -> Result<String, ConfigError> {
    const SCHEMES: [&str; 3] = ["redis", "valkey", "unix"];

    let mut urls = split_urls(text).into_iter();
    let url = urls.next().unwrap_or_default();
    let invalid =
        |reason: &str| ConfigError::Url { url: redacted(&url), reason: reason.to_owned() };

    if urls.next().is_some() {
        return Err(invalid(
            "fenced data lives in one place; pass the URL of the server, Sentinel deployment or \
             Cluster that stores it, instead of a list",
        ));
    }
    if let Some((scheme, _)) = split_scheme(&url) {
        let scheme = scheme.to_ascii_lowercase();
        if !SCHEMES.iter().any(|known| scheme.starts_with(known)) {
            return Err(invalid("a FenceConnection needs a Redis or Valkey URL"));
        }
    }
    Ok(url)
}

impl Evaluate for FenceConnection {
    fn evaluate<'a>(&'a self, call: &'a Call<'a>) -> BoxFuture<'a, Result<Value, Error>> {
        self.call(call).boxed()
    }
}

impl fmt::Debug for FenceConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = redacted(&self.0.settings.url);
        f.debug_struct("FenceConnection").field("url", &url).finish_non_exhaustive()
    }
}
