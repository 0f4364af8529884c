//! Opens every connection of a node, for data and for discovery, with the same TLS settings and
//! credentials.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use fred::{
    error::{Error, ErrorKind},
    types::{
        RespVersion,
        config::{Config, Server, ServerConfig},
    },
};
use tokio::{sync::oneshot, task::JoinSet, time::timeout};

use super::{
    config::{ConnectOptions, Endpoint},
    errors::not_connected,
    socket::{Purpose, Socket},
};
#[cfg(feature = "rustls")]
use crate::types::tls::files::LiveConfig;
use crate::{
    backend::redis::{transport::host_port::HostPort, wire::failure::unreachable},
    runtime::{
        Mutex,
        dial::dial,
        race::{Progress, first_success, most_actionable},
        resolver::Resolver,
    },
    types::{ConfigError, Credentials, CredentialsCallback, ErrorCode, NodeFailure, Remedy},
};

const SENTINEL_PASSWORD: &str = "if the sentinels have their own password, add it to the URL \
    as the parameter sentinelPassword";
const MISSING_COLON: &str =
    "the server requires a password (NOAUTH), but the URL has only a user name";

/// How long a credentials callback may continue, even if its connection attempt has timed out.
const CALLBACK_LIMIT: Duration = Duration::from_secs(30);

pub(crate) struct Connector {
    /// The template for each connection. Cloning it preserves TLS settings that depend on the
    /// application's fred features.
    config: Config,
    /// Replaces the TLS settings of `config`.
    #[cfg(feature = "rustls")]
    tls: Option<LiveConfig>,
    sentinel_credentials: Option<Credentials>,
    callback: Option<CredentialsCallback>,
    fetches: Mutex<JoinSet<()>>,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) timeout: Duration,
}

impl Connector {
    #[allow(clippy::unnecessary_wraps, reason = "fails only with the `rustls` feature")]
    pub(crate) fn new(endpoint: Endpoint, options: &ConnectOptions) -> Result<Self, ConfigError> {
        let Endpoint { config, requires_tls, sentinel_credentials, .. } = endpoint;
        #[cfg(feature = "rustls")]
        let tls = live_tls(&config, requires_tls, options)?;
        debug_assert!(!requires_tls || cfg!(feature = "rustls") || config.uses_tls());

        Ok(Self {
            config,
            #[cfg(feature = "rustls")]
            tls,
            sentinel_credentials,
            callback: options.credentials.clone(),
            fetches: Mutex::default(),
            resolver: Arc::clone(&options.resolver),
            timeout: options.timeout,
        })
    }

    pub(crate) fn has_callback(&self) -> bool {
        self.callback.is_some()
    }

    fn servers(&self) -> &ServerConfig {
        &self.config.server
    }

    /// The configured addresses.
    pub(crate) fn seeds(&self) -> Vec<HostPort> {
        self.servers().hosts().iter().map(|seed| HostPort::new(&*seed.host, seed.port)).collect()
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.servers().is_clustered()
    }

    /// The name under which sentinels monitor the master.
    pub(crate) fn sentinel_service(&self) -> Option<&str> {
        let ServerConfig::Sentinel { service_name, .. } = self.servers() else { return None };
        Some(service_name)
    }

    pub(crate) fn database(&self) -> u8 {
        self.config.database.unwrap_or(0)
    }

    pub(crate) fn uses_tls(&self) -> bool {
        #[cfg(feature = "rustls")]
        if self.tls.is_some() {
            return true;
        }
        self.config.uses_tls()
    }

    /// Connects to one of a server's addresses and authenticates. An empty list stands for the
    /// configured standalone server.
    ///
    /// Cancel safe: dropping the future closes the connection.
    pub(crate) async fn open(
        &self,
        addresses: &[HostPort],
        purpose: Purpose,
    ) -> Result<Socket, NodeFailure> {
        let seeds = self.seeds();
        let addresses = if addresses.is_empty() { &seeds } else { addresses };
        let address = addresses.first().ok_or_else(|| unreachable("no address"))?;

        // Try a sentinel with its own credentials first, or with none if it has none configured.
        let is_sentinel = purpose == Purpose::Discovery && self.servers().is_sentinel();
        if is_sentinel {
            let own = self.sentinel_credentials.as_ref();
            match self.open_any(addresses, purpose, own).await {
                // Retry below with the password of the data servers, which sentinels often share.
                Err(error) if requires_password(&error) => {}
                opened => {
                    return opened.map_err(|error| not_connected(&error, self.uses_tls(), own));
                }
            }
        }

        let credentials = self.credentials(address).await?;
        let opened = self.open_any(addresses, purpose, credentials.as_ref()).await;
        opened.map_err(|error| {
            // In `redis://secret@host`, the intended password is parsed as a username.
            let has_only_username = credentials.is_none() && self.config.username.is_some();
            if has_only_username && requires_password(&error) {
                return NodeFailure::Unfit {
                    reason: format!("{MISSING_COLON}; {}", Remedy::AddColon),
                };
            }

            let mut failure = not_connected(&error, self.uses_tls(), credentials.as_ref());
            if let (NodeFailure::Unfit { reason }, true) = (&mut failure, is_sentinel) {
                *reason = format!("{}; {SENTINEL_PASSWORD}", reason.trim_end_matches('.'));
            }
            failure
        })
    }

    /// Returns the credentials from the callback if there is one, and otherwise the configured ones.
    pub(crate) async fn credentials(
        &self,
        server: &HostPort,
    ) -> Result<Option<Credentials>, NodeFailure> {
        let username = self.config.username.clone();
        let Some(callback) = &self.callback else {
            let password = self.config.password.clone();
            return Ok(password.map(|password| Credentials { username, password }));
        };

        let is_path = self.servers().is_unix_socket();
        let address = if is_path { server.host.clone() } else { server.to_string() };
        let fetch = self.fetch(Arc::clone(callback), address);

        // The timeout covers the whole connection attempt, so leave half of it for connecting.
        let limit = self.timeout.div_f64(2.0);
        let failure = |cause: &str| unreachable(&format!("the credentials callback {cause}"));
        let Ok(received) = timeout(limit, fetch).await else {
            let cause = format!("did not finish within {limit:?}, half of connect_timeout");
            return Err(failure(&cause));
        };
        // The callback runs in its own task, which drops the channel's sender if it panics.
        let callback_result = received.map_err(|_sender_dropped| failure("panicked"))?;
        let fetched = callback_result.map_err(|error| failure(&format!("failed: {error}")))?;

        Ok(Some(Credentials { username: fetched.username.or(username), ..fetched }))
    }

    /// Runs the callback in a task, so that a slow call still fills its cache and a panic does not
    /// stop the driver.
    fn fetch(
        &self,
        callback: CredentialsCallback,
        address: String,
    ) -> oneshot::Receiver<Result<Credentials, String>> {
        let (sender, receiver) = oneshot::channel();
        let limit = self.timeout.max(CALLBACK_LIMIT);
        let mut fetches = self.fetches.lock();
        while fetches.try_join_next().is_some() {}
        fetches.spawn(async move {
            if let Ok(result) = timeout(limit, callback(address)).await {
                sender.send(result).ok();
            }
        });
        receiver
    }

    /// The other addresses are fallbacks, so their errors neither end the attempt nor are reported.
    pub(crate) async fn open_any(
        &self,
        addresses: &[HostPort],
        purpose: Purpose,
        credentials: Option<&Credentials>,
    ) -> Result<Socket, Error> {
        let attempts = addresses.iter().map(|address| self.open_one(address, purpose, credentials));
        let opened = first_success(attempts.collect(), self.timeout, |_| false).await;
        opened.map_err(|errors| errors.into_iter().next().unwrap_or_else(no_address))
    }

    /// Connects to one address, trying each TLS name of an IP address, or each IP address of a name.
    async fn open_one(
        &self,
        address: &HostPort,
        purpose: Purpose,
        credentials: Option<&Credentials>,
    ) -> Result<Socket, Error> {
        // A seed from a fred configuration can have its own TLS name.
        let server = Server::new(address.host.as_str(), address.port);
        let seed = self.servers().hosts().into_iter().find(|seed| *seed == server);
        let mut address = seed.unwrap_or(server);
        address.host = unbracketed(&address.host).into();
        let config = |server| self.config_for(server, purpose, credentials);

        // Certificates rarely list IP addresses, so first verify a discovered IP address against
        // each configured host name.
        for alias in self.tls_aliases(&address) {
            match self.handshake(config(alias), purpose).await {
                // Try the next name. Verification comes first, so no credentials have been sent.
                Err(error) if is_certificate_error(&error) => {}
                opened => return opened,
            }
        }

        // Pass the address to fred as it is if there is nothing to resolve, or if TLS needs the
        // name as the host. Only the `rustls` feature can set a separate `tls_server_name`.
        let needs_name = self.uses_tls() && !cfg!(feature = "rustls");
        if needs_name || self.servers().is_unix_socket() || is_ip(&address.host) {
            return Box::pin(self.handshake(config(address), purpose)).await;
        }

        self.race_ips(&address, purpose, credentials).await
    }

    /// Resolves a host name and races its IP addresses. fred would try them in order, and could spend the
    /// whole timeout on the first.
    async fn race_ips(
        &self,
        address: &Server,
        purpose: Purpose,
        credentials: Option<&Credentials>,
    ) -> Result<Socket, Error> {
        let config = |ip| self.config_for(at_ip(address.clone(), ip), purpose, credentials);
        let resolve_and_race = dial(&self.resolver, &address.host, address.port, |resolved| {
            let configs = resolved.into_iter().map(config);
            let attempts = configs.map(|config| self.handshake(config, purpose));
            first_success(attempts.collect(), self.timeout, is_from_server)
        });
        let raced = resolve_and_race
            .await
            .map_err(|lookup_error| Error::new(ErrorKind::IO, lookup_error))?;

        // `errors` has either the server's error, which ends the race, or the error of each IP address.
        let progress = |error: &Error| progress(error, self.uses_tls());
        raced.map_err(|errors| most_actionable(errors, progress).unwrap_or_else(no_address))
    }

    /// Returns the configuration of a connection to this server alone.
    fn config_for(
        &self,
        server: Server,
        purpose: Purpose,
        credentials: Option<&Credentials>,
    ) -> Config {
        Config {
            server: match self.servers() {
                unix if unix.is_unix_socket() => unix.clone(),
                _ => ServerConfig::Centralized { server },
            },
            username: credentials.and_then(|credentials| credentials.username.clone()),
            password: credentials.map(|credentials| credentials.password.clone()),
            database: match purpose {
                Purpose::Data => self.config.database,
                Purpose::Discovery => None,
            },
            ..self.template(purpose)
        }
    }

    /// Returns the failure of an attempt that timed out after `limit`, if a lookup is the cause.
    pub(crate) fn slow_lookup(
        &self,
        addresses: &[HostPort],
        limit: Duration,
    ) -> Option<NodeFailure> {
        let cause = addresses
            .iter()
            .find_map(|server| self.resolver.explain_timeout(&server.host, server.port, limit))?;
        Some(unreachable(&cause))
    }

    /// Keeps a fred credential provider, which is meant for the data servers, away from sentinels
    /// where possible.
    fn template(&self, purpose: Purpose) -> Config {
        let full = Config {
            #[cfg(feature = "rustls")]
            tls: match &self.tls {
                Some(tls) => Some(tokio_rustls::TlsConnector::from(tls.current()).into()),
                None => self.config.tls.clone(),
            },
            ..self.config.clone()
        };
        let minimal = Config {
            #[cfg(feature = "rustls")]
            tls: full.tls.clone(),
            ..Config::default()
        };
        let is_sentinel = purpose == Purpose::Discovery && self.servers().is_sentinel();
        if is_sentinel && minimal.uses_tls() == self.uses_tls() { minimal } else { full }
    }

    /// Pairs an announced IP address with each seed's host name, because certificates rarely list
    /// IP addresses.
    fn tls_aliases(&self, address: &Server) -> Vec<Server> {
        let seeds = self.servers().hosts();
        if !self.uses_tls() || !is_ip(&address.host) || self.servers().is_centralized() {
            return Vec::new();
        }

        let mut aliases = Vec::new();
        for mut seed in seeds {
            #[cfg(feature = "rustls")]
            if is_ip(seed.tls_server_name.get_or_insert_with(|| seed.host.clone())) {
                continue;
            }
            seed.host = address.host.clone();
            seed.port = address.port;
            aliases.push(seed);
        }
        aliases
    }

    /// Authenticates, and switches data connections to RESP3 if the server supports it.
    async fn handshake(&self, mut config: Config, purpose: Purpose) -> Result<Socket, Error> {
        // fred sends `HELLO` as an unquoted inline command, so a password must go in `AUTH`
        // instead.
        if config.password.is_some() {
            match Socket::open(&config, RespVersion::RESP2, purpose, self.timeout).await {
                Ok(socket) if purpose == Purpose::Data => return socket.try_resp3().await,
                // Lets operators roll out a password to the clients before the server requires it.
                Err(error) if error.details().contains("without any password configured") => {
                    config.password = None;
                }
                opened => return opened,
            }
        }

        match Socket::open(&config, RespVersion::RESP3, purpose, self.timeout).await {
            Err(error) if lacks_resp3(error.details()) => {
                Socket::open(&config, RespVersion::RESP2, purpose, self.timeout).await
            }
            opened => opened,
        }
    }
}

#[cfg(feature = "rustls")]
fn live_tls(
    config: &Config,
    is_required: bool,
    options: &ConnectOptions,
) -> Result<Option<LiveConfig>, ConfigError> {
    if !is_required && options.tls.is_none() {
        return Ok(None);
    }
    if !is_required && !config.uses_tls() {
        let requirement =
            "a TLS scheme in every URL: rediss://, rediss-cluster:// or rediss-sentinel://";
        return Err(ConfigError::Incompatible { option: Remedy::TlsOptions.text(), requirement });
    }

    let tls =
        options.live_tls.get_or_init(|| options.tls.clone().unwrap_or_default().start(|_| {}));
    tls.clone().map(Some).map_err(|reason| ConfigError::Tls { reason })
}

/// Replaces the server's host name with one of its IP addresses, but keeps the name for TLS.
fn at_ip(mut server: Server, address: SocketAddr) -> Server {
    #[cfg(feature = "rustls")]
    server.tls_server_name.get_or_insert_with(|| server.host.clone());
    // Unlike `ip()`, this keeps the zone of a link-local address.
    let address = address.to_string();
    let (host, _port) = address.rsplit_once(':').unwrap_or_default();
    server.host = unbracketed(host).into();
    server
}

fn no_address() -> Error {
    Error::new(ErrorKind::IO, "the host name has no address")
}

fn requires_password(error: &Error) -> bool {
    ErrorCode::of(error.details()) == Some(ErrorCode::NoAuth)
}

fn is_certificate_error(error: &Error) -> bool {
    error.details().to_lowercase().contains("certificate")
}

/// Whether the server was reached, so that its other addresses would fail in the same way.
fn is_from_server(error: &Error) -> bool {
    *error.kind() == ErrorKind::Auth
        || requires_password(error)
        || is_certificate_error(error)
        || is_database_refused(error)
}

fn is_database_refused(error: &Error) -> bool {
    error.details().contains("DB index") || ErrorCode::NoPerm.appears_in(error.details())
}

fn progress(error: &Error, uses_tls: bool) -> Progress {
    if let Some(cause) = os_error(error) {
        return Progress::of_io(&cause);
    }
    if *error.kind() == ErrorKind::Timeout {
        return Progress::Unanswered;
    }
    let is_unfit = matches!(not_connected(error, uses_tls, None), NodeFailure::Unfit { .. });
    if is_unfit { Progress::Rejected } else { Progress::Accepted }
}

/// Recovers an error of the operating system, of which fred keeps only the `Debug` output.
fn os_error(error: &Error) -> Option<io::Error> {
    let (code, _) = error.details().strip_prefix("Os { code: ")?.split_once(',')?;
    code.parse().ok().map(io::Error::from_raw_os_error)
}

fn unbracketed(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

fn is_ip(host: &str) -> bool {
    unbracketed(host).parse::<IpAddr>().is_ok()
}

fn lacks_resp3(error: &str) -> bool {
    if ErrorCode::NoProto.appears_in(error) {
        return true;
    }
    matches!(ErrorCode::of(error), Some(ErrorCode::Generic(_)))
        && error.to_uppercase().contains("HELLO")
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_ranked_by_their_progress() {
        let of = |error: Error| progress(&error, false);
        // An operating system error that describes no peer.
        assert_eq!(of(io::Error::from_raw_os_error(22).into()), Progress::Unroutable);
        assert_eq!(of(Error::new(ErrorKind::Timeout, "")), Progress::Unanswered);
        let full = Error::new(ErrorKind::Unknown, "ERR max number of clients reached");
        assert_eq!(of(full), Progress::Accepted);
        assert_eq!(of(Error::new(ErrorKind::Protocol, "not RESP")), Progress::Rejected);
    }
}
