//! Connects to whichever of a URL's hosts accepts writes.

use std::{
    future::pending,
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tokio_postgres::{Config, config::SslMode};

use super::{
    connection::Connection,
    libpq::{endpoint::Host, tls::Tls},
    negotiation::{self, Opened, Refusal},
};
use crate::{
    runtime::{
        Spawner,
        dial::dial,
        race::{Progress, first_success, most_actionable},
        resolver::Resolver,
    },
    types::{Credentials, CredentialsCallback, NodeFailure, NodeName},
};

/// How long a host may be unresponsive before the next one is tried as well.
const NEXT_HOST_DELAY: Duration = Duration::from_millis(500);
/// How long a credentials callback may continue to fill its cache after its connection attempt.
const CALLBACK_LIMIT: Duration = Duration::from_secs(30);
/// The share of the timeout after which a rejected login is reported although another address is
/// unresponsive. The rest lets the report reach a caller that waits for the same timeout.
const REJECTION_SHARE: f64 = 0.8;

/// Describes the first rejected login of a connection attempt.
type Rejection = OnceLock<String>;

pub(crate) struct Connector {
    pub(crate) hosts: Vec<Host>,
    pub(crate) tls: Tls,
    pub(crate) callback: Option<CredentialsCallback>,
    pub(crate) timeout: Duration,
    /// The configured `node_timeout`, or zero. It is the least that probes and inspections may take.
    pub(crate) node_timeout: Duration,
    pub(crate) spawner: Spawner,
    pub(crate) resolver: Arc<Resolver>,
    /// Whether a primary whose sessions are read-only by default will do, if no host accepts writes.
    pub(crate) accepts_read_only: bool,
    /// The index of the host that accepted the latest connection.
    pub(crate) primary: AtomicUsize,
}

impl Connector {
    pub(super) fn name(&self) -> NodeName {
        let addresses: Vec<&str> = self.hosts.iter().map(|host| &*host.address).collect();
        NodeName::new(&addresses.join(" "))
    }

    pub(super) async fn open(&self) -> Result<Connection, NodeFailure> {
        let rejection = Rejection::new();
        let opened = tokio::select! {
            biased;
            found = timeout(self.timeout, self.find_primary(&rejection)) => {
                found.unwrap_or_else(|_| Err(self.timed_out()))
            }
            failure = self.report_before_timeout(&rejection) => Err(failure),
        };
        match &opened {
            Ok(_) => tracing::trace!(node = %self.name(), "connected"),
            Err(cause) => tracing::debug!(node = %self.name(), %cause, "cannot connect"),
        }
        opened
    }

    /// The address of the host that accepted the latest connection, if the URL has several.
    pub(super) fn chosen_address(&self) -> Option<String> {
        if self.hosts.len() == 1 {
            return None;
        }
        let host = self.hosts.get(self.primary.load(Ordering::Relaxed))?;
        Some(host.address.clone())
    }

    fn set_primary(&self, index: usize) {
        if self.primary.swap(index, Ordering::Relaxed) != index {
            let host = self.hosts.get(index).map(|host| &*host.address);
            tracing::debug!(node = %self.name(), host, "switched to another host");
        }
    }

    /// Resolves shortly before the timeout if a login was rejected by then, and otherwise never.
    ///
    /// The failure is not `Unfit`, because the unresponsive address may be the primary's.
    async fn report_before_timeout(&self, rejection: &Rejection) -> NodeFailure {
        sleep(self.timeout.mul_f64(REJECTION_SHARE)).await;
        let Some(rejection) = rejection.get() else { return pending().await };
        NodeFailure::Unreachable { cause: format!("{rejection}; another address does not answer") }
    }

    fn timed_out(&self) -> NodeFailure {
        let mut names = self.hosts.iter().filter_map(name_to_resolve);
        match names.find_map(|(name, port)| self.resolver.explain_timeout(name, port, self.timeout))
        {
            Some(cause) => NodeFailure::Unreachable { cause },
            None => NodeFailure::Timeout { after: self.timeout },
        }
    }

    /// Returns a connection to the first host that proves writable. Falls back to a read-only
    /// primary if `accepts_read_only` is set.
    ///
    /// Tries the hosts in order, starting with the latest primary. After `NEXT_HOST_DELAY` without
    /// a result, the next host is tried concurrently.
    async fn find_primary(&self, rejection: &Rejection) -> Result<Connection, NodeFailure> {
        let first = self.primary.load(Ordering::Relaxed);
        let mut untried = self.hosts.iter().enumerate().cycle().skip(first).take(self.hosts.len());
        let mut attempts = FuturesUnordered::new();
        let mut failures = Vec::new();
        // The first read-only primary to connect. It is used only if no host proves writable.
        let mut fallback = None;

        loop {
            // Start one more host whenever an attempt finishes or the delay elapses.
            let next_host = untried.next();
            let were_all_started = next_host.is_none();
            if let Some((index, host)) = next_host {
                attempts.push(async move { (index, host, self.open_host(host, rejection).await) });
            }

            let Ok(finished) = timeout(NEXT_HOST_DELAY, attempts.next()).await else {
                // With a fallback at hand, do not keep waiting for unresponsive hosts.
                if were_all_started && fallback.is_some() {
                    break;
                }
                continue;
            };
            let Some((index, host, result)) = finished else {
                // Every host was tried, and no attempt is still running.
                break;
            };

            match result {
                // `open_host` returns this only with `accepts_read_only`. The host may be a former
                // primary that was made read-only, so a writable host takes precedence.
                Ok(Opened { connection, is_read_only: true }) => {
                    fallback.get_or_insert((index, connection));
                }
                Ok(Opened { connection, is_read_only: false }) => {
                    self.set_primary(index);
                    return Ok(connection);
                }
                Err(failure) if self.hosts.len() == 1 => return Err(failure),
                Err(failure) => failures.push(HostFailure { index, host, failure }),
            }
        }

        let Some((index, connection)) = fallback else { return Err(combine(failures)) };
        self.set_primary(index);
        Ok(connection)
    }

    /// Connects and logs in to one host, with credentials from the callback if there is one.
    ///
    /// If all of the host's IP addresses fail, reports the error of the one that got furthest.
    async fn open_host(&self, host: &Host, rejection: &Rejection) -> Result<Opened, NodeFailure> {
        let config = self.login_config(host).await?;

        let opened = match name_to_resolve(host) {
            Some((name, port)) => {
                let connect =
                    |addresses| self.open_any(host, at_each(&config, addresses), rejection);
                // `dial` itself fails only if the DNS lookup does. Otherwise, it returns the result of
                // `connect`, which is a connection or the refusals of the addresses.
                dial(&self.resolver, name, port, connect)
                    .await
                    .map_err(|cause| NodeFailure::Unreachable { cause })?
            }
            // A Unix socket or a configured IP address needs no DNS lookup.
            None => self.open_any(host, vec![config], rejection).await,
        };

        opened.map_err(|refusals| match most_actionable(refusals, |refusal| refusal.progress) {
            Some(Refusal { cause, progress }) => {
                connect_failure(cause, progress == Progress::Rejected)
            }
            None => NodeFailure::Unreachable { cause: "the host name has no address".to_owned() },
        })
    }

    /// Returns the host's configuration, with the TLS mode and the callback's credentials applied.
    async fn login_config(&self, host: &Host) -> Result<Config, NodeFailure> {
        let mut config = host.config.clone();
        config.ssl_mode(if host.is_socket() { SslMode::Disable } else { self.tls.mode });
        if let Some(callback) = &self.callback {
            let fetched = self.fetch(Arc::clone(callback), host.address.clone()).await;
            let fetched = fetched.map_err(|cause| NodeFailure::Unreachable {
                cause: format!("the credentials callback {cause}"),
            })?;
            config.password(fetched.password);
            if let Some(username) = fetched.username {
                config.user(username);
            }
        }

        Ok(config)
    }

    async fn open_any(
        &self,
        host: &Host,
        configs: Vec<Config>,
        rejection: &Rejection,
    ) -> Result<Opened, Vec<Refusal>> {
        let open = |config| self.open_address(host, config, rejection);
        let attempts: Vec<_> = configs.into_iter().map(open).collect();
        // No error is final, because `pg_hba.conf` can treat each address differently.
        first_success(attempts, self.timeout, |_| false).await
    }

    /// Connects to one address. Removes the password from a refusal, and records a rejected login.
    async fn open_address(
        &self,
        host: &Host,
        config: Config,
        rejection: &Rejection,
    ) -> Result<Opened, Refusal> {
        let opened = negotiation::open(config.clone(), &self.tls, self.accepts_read_only).await;
        opened.map_err(|Refusal { cause, progress }| {
            let cause = negotiation::hide_password(cause, &config);
            if progress == Progress::Rejected {
                rejection.get_or_init(|| format!("{} ({cause})", host.address));
            }
            Refusal { cause, progress }
        })
    }

    /// Runs the callback in its own task, which contains a panic.
    async fn fetch(
        &self,
        callback: CredentialsCallback,
        address: String,
    ) -> Result<Credentials, String> {
        let (sender, receiver) = oneshot::channel::<Result<Credentials, String>>();
        let limit = self.timeout.div_f64(2.0);
        self.spawner.spawn(async move {
            let call = async { sender.send(callback(address).await).ok() };
            timeout(limit.saturating_mul(2).max(CALLBACK_LIMIT), call).await.ok();
        });

        timeout(limit, receiver)
            .await
            .map_err(|_| format!("did not finish within {limit:?}, half of connect_timeout"))?
            .map_err(|_| "panicked")?
            .map_err(|error| format!("failed: {error}"))
    }
}

/// Returns a configuration for each IP address of the host. tokio-postgres would try them in order,
/// and spend the whole timeout on the first.
fn at_each(config: &Config, addresses: Vec<SocketAddr>) -> Vec<Config> {
    let at = |address: SocketAddr| {
        let mut config = config.clone();
        config.hostaddr(address.ip());
        config
    };
    addresses.into_iter().map(at).collect()
}

/// Returns the host's name and port, unless it is a socket or the URL gives its IP address.
fn name_to_resolve(host: &Host) -> Option<(&str, u16)> {
    if host.is_socket() || !host.config.get_hostaddrs().is_empty() {
        return None;
    }
    let (name, port) = host.address.rsplit_once(':')?;
    Some((name.trim_matches(['[', ']']), port.parse().ok()?))
}

fn connect_failure(cause: String, is_unfit: bool) -> NodeFailure {
    if is_unfit { NodeFailure::Unfit { reason: cause } } else { NodeFailure::Unreachable { cause } }
}

struct HostFailure<'a> {
    /// The host's position in the URL.
    index: usize,
    host: &'a Host,
    failure: NodeFailure,
}

/// Lists the failures in the order of the URL. The result is `Unfit` if any of them is.
fn combine(mut failures: Vec<HostFailure<'_>>) -> NodeFailure {
    failures.sort_by_key(|failed| failed.index);
    let causes: Vec<String> = failures
        .iter()
        .map(|failed| format!("{} ({})", failed.host.address, failed.failure))
        .collect();
    let is_unfit =
        failures.iter().any(|failed| matches!(failed.failure, NodeFailure::Unfit { .. }));
    connect_failure(causes.join(", "), is_unfit)
}
