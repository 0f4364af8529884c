//! Parses and validates the description of one node.

use std::{sync::Arc, time::Duration};

use fred::types::config::{ClusterDiscoveryPolicy, Config, Server, ServerConfig};
use percent_encoding::percent_decode_str;
use url::Url;

use super::deployment_url;
use crate::{
    backend::redis::{protocol::shard::MAX_SHARDS, transport::host_port::HostPort},
    runtime::resolver::Resolver,
    types::{
        ConfigError, Credentials, CredentialsCallback, NodeName, Remedy, redacted,
        urls::split_scheme,
    },
};

const PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;

/// The query parameters of every scheme. redis-rs uses the last three.
const COMMON_PARAMETERS: [&str; 6] = ["db", "username", "password", "user", "pass", "protocol"];
/// Parameters of other clients that are accepted if they agree with the scheme.
const TLS_PARAMETERS: [&str; 3] = ["ssl", "tls", "ssl_cert_reqs"];
/// Parameters that tune other clients, and affect neither the choice of a server nor security.
const IGNORED_PARAMETERS: [&str; 9] = [
    "family",
    "client_name",
    "clientName",
    "decode_responses",
    "health_check_interval",
    "max_connections",
    "pool_size",
    "retry_on_timeout",
    "socket_keepalive",
];

/// The builder options that apply to every connection.
#[derive(Clone, Default)]
pub(crate) struct ConnectOptions {
    /// The limit for each connection attempt.
    pub(crate) timeout: Duration,
    pub(crate) credentials: Option<CredentialsCallback>,
    #[cfg(feature = "rustls")]
    pub(crate) tls: Option<crate::types::tls::TlsOptions>,
    /// Loaded from `tls` by the client's first node, and shared with the others.
    #[cfg(feature = "rustls")]
    pub(crate) live_tls: std::sync::OnceLock<Result<crate::types::tls::files::LiveConfig, String>>,
    pub(crate) is_serverless: bool,
    pub(crate) resolver: Arc<Resolver>,
}

/// A standalone server, or the seed addresses of a Sentinel or Cluster deployment.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(super) config: Config,
    /// Whether the URL's scheme requires TLS.
    pub(super) requires_tls: bool,
    pub(super) sentinel_credentials: Option<Credentials>,
    /// The URL's `shards` parameter.
    pub(crate) shards: Option<usize>,
}

impl From<Config> for Endpoint {
    fn from(config: Config) -> Self {
        Self { config, requires_tls: false, sentinel_credentials: None, shards: None }
    }
}

impl Endpoint {
    pub(crate) fn parse(url: &str) -> Result<Self, ConfigError> {
        parse(url).map_err(|reason| ConfigError::Url { url: redacted(url), reason })
    }

    /// Parses the URL of one member of a quorum.
    pub(crate) fn parse_standalone(url: &str) -> Result<Self, ConfigError> {
        let endpoint = Self::parse(url)?;
        endpoint.standalone_name().map_err(|_| ConfigError::Url {
            url: redacted(url),
            reason: "Redlock over several Sentinel or Cluster deployments is unsupported: choose one deployment, \
                     and use one URL that lists only its seeds, as in redis-cluster://a:6379,b:6379 or \
                     redis-sentinel://a:26379,b:26379/mymaster, which start with rediss for TLS; with seeds of different deployments, \
                     a lock can get two holders"
                .to_owned(),
        })?;
        Ok(endpoint)
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.config.server.is_clustered()
    }

    pub(crate) fn has_seeds(&self) -> bool {
        !self.config.server.hosts().is_empty()
    }

    /// Returns `host:port` or the socket path. Markers store this name, so its format must not
    /// change.
    pub(crate) fn standalone_name(&self) -> Result<NodeName, ConfigError> {
        let found = match &self.config.server {
            ServerConfig::Centralized { server } => {
                return Ok(NodeName::new(&format!(
                    "{}:{}",
                    server.host.to_lowercase(),
                    server.port
                )));
            }
            #[cfg(unix)]
            ServerConfig::Unix { path } => return Ok(NodeName::new(&path.to_string_lossy())),
            ServerConfig::Clustered { .. } => "a cluster",
            ServerConfig::Sentinel { .. } => "a Sentinel deployment",
        };
        Err(ConfigError::NotStandalone { found })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Standalone,
    Sentinel,
    Cluster,
    Unix,
}

impl Kind {
    /// Also returns whether the scheme requires TLS.
    fn of_scheme(scheme: &str) -> Result<(Self, bool), &'static str> {
        let (base, kind) = [
            ("-sentinel", Self::Sentinel),
            ("+sentinel", Self::Sentinel),
            ("-cluster", Self::Cluster),
            ("+unix", Self::Unix),
        ]
        .into_iter()
        .find_map(|(suffix, kind)| Some((scheme.strip_suffix(suffix)?, kind)))
        .unwrap_or((scheme, Self::Standalone));

        match base {
            "redis" | "valkey" => Ok((kind, false)),
            "unix" if kind == Self::Standalone => Ok((Self::Unix, false)),
            "rediss" | "valkeys" if kind == Self::Unix => Err("Unix sockets do not support TLS"),
            "rediss" | "valkeys" if cfg!(feature = "rustls") => Ok((kind, true)),
            "rediss" | "valkeys" => Err("TLS requires the `rustls` feature"),
            "http" | "https" => {
                Err("unknown scheme; for etcd, write etcds for https, and etcd for http")
            }
            _ => Err(
                "unknown scheme; use redis, rediss, valkey or valkeys, optionally with -sentinel, -cluster or +unix, or else unix, etcd, etcds, postgres, mysql, sqlite or memory",
            ),
        }
    }

    /// The query parameters that are accepted in addition to [`COMMON_PARAMETERS`].
    fn parameters(self) -> &'static [&'static str] {
        match self {
            Self::Standalone | Self::Unix => &[],
            Self::Sentinel => &[
                "node",
                "sentinelServiceName",
                "sentinelMasterId",
                "sentinelUsername",
                "sentinelPassword",
            ],
            Self::Cluster => &["node", "shards"],
        }
    }
}

/// Whether text without a scheme may name a file.
fn is_path(text: &str) -> bool {
    let extension = text.rsplit_once('.').map_or_default(|(_, extension)| extension);
    text.starts_with(['/', '.', '~']) || matches!(extension, "db" | "sqlite" | "sqlite3")
}

/// Parses a node's URL into its connection settings.
///
/// Errors never quote the input: in a malformed URL, any part may belong to the password.
fn parse(text: &str) -> Result<Endpoint, String> {
    let (scheme, rest) = split_scheme(text).ok_or(if text.contains("://") {
        "the URL must start with its scheme; remove any quotes, variable name or command before it"
    } else if is_path(text) {
        "no scheme; write sqlite:// before the absolute path of an SQLite file, redis+unix:// before that of a Unix socket, or redis:// before a host name"
    } else {
        "no scheme, such as rediss:// (redis:// without TLS)"
    })?;
    let (kind, requires_tls) = Kind::of_scheme(&scheme.to_ascii_lowercase())?;

    let rest = match kind {
        Kind::Sentinel => {
            let rest = deployment_url::without_name_fragment(rest);
            let rest = deployment_url::with_node_parameters(&rest, SENTINEL_PORT);
            deployment_url::with_name_parameter(&rest)
        }
        Kind::Cluster => deployment_url::with_node_parameters(rest, PORT),
        Kind::Standalone | Kind::Unix => rest.to_owned(),
    };
    let url = parse_syntax(kind, &rest)?;
    check_tls_parameters(&url, requires_tls)?;
    // The value has no effect, because each connection negotiates its protocol.
    if !matches!(parameter(&url, "protocol").as_deref(), None | Some("2" | "3" | "resp2" | "resp3"))
    {
        return Err("the protocol must be resp2, resp3, 2 or 3".into());
    }

    let config = Config {
        username: credential(&url, url.username(), "username", "user")?,
        password: credential(&url, url.password().unwrap_or_default(), "password", "pass")?,
        server: servers(kind, &url)?,
        database: database(kind, &url)?,
        ..Config::default()
    };
    let sentinel_credentials = parameter(&url, "sentinelPassword")
        .map(|password| Credentials { username: parameter(&url, "sentinelUsername"), password });
    Ok(Endpoint { config, requires_tls, sentinel_credentials, shards: shards(&url)? })
}

/// An empty value is an error, because an unset variable must not select another layout.
fn shards(url: &Url) -> Result<Option<usize>, String> {
    let mut values = url.query_pairs().filter(|(name, _)| name == "shards");
    let Some((_, value)) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err("`shards` is given twice".into());
    }
    match value.parse() {
        Ok(count @ 1..=MAX_SHARDS) => Ok(Some(count)),
        _ => Err(format!("`shards` must be a number from 1 to {MAX_SHARDS}")),
    }
}

/// Returns the user name or password, which is either `encoded` before the host, or a query parameter
/// called `name` or `alias`.
fn credential(url: &Url, encoded: &str, name: &str, alias: &str) -> Result<Option<String>, String> {
    match (encoded, parameter(url, name), parameter(url, alias)) {
        ("", value, None) | ("", None, value) => Ok(value),
        (_, None, None) => decode(encoded).map(Some),
        _ => Err(format!("the {name} is given twice")),
    }
}

/// Parses the text after the scheme. It first checks for common mistakes, to explain them.
fn parse_syntax(kind: Kind, rest: &str) -> Result<Url, String> {
    let (authority, tail) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or_default();
    // A socket URL has no real host, and its tail starts with a file path, which may contain `@`.
    let is_socket = kind == Kind::Unix && ["", "localhost"].contains(&host);

    if tail.ends_with("#insecure") {
        return Err(format!(
            "`#insecure` is not supported; to accept any certificate, remove it and use {}",
            Remedy::SkipVerificationOption
        ));
    }
    // An unencoded `/`, `?` or `#` in a password ends the authority early, leaving `@` in the tail.
    let has_stray_at = tail.contains('@') && !is_socket;
    if tail.contains('#') || has_stray_at {
        return Err(
            "`/`, `?`, `#` and `@` in credentials must be percent-encoded: %2F, %3F, %23, %40"
                .into(),
        );
    }
    let has_socket_path = is_socket && tail.starts_with('/');
    if kind == Kind::Unix && !has_socket_path {
        return Err("expected an absolute socket path, as in redis+unix:///run/redis.sock".into());
    }
    let lacks_host = host.is_empty() || host.starts_with(':');
    if lacks_host && !is_socket {
        return Err(
            "no host; add it after the //, or write redis+unix:///PATH for a Unix socket".into()
        );
    }
    if host.contains([',', ';', '&', '=']) {
        return Err(match kind {
            Kind::Sentinel | Kind::Cluster => {
                "invalid host; separate the seeds with commas, as in a:6379,b:6379"
            }
            Kind::Standalone | Kind::Unix => {
                "invalid host; for a quorum of independent masters, each URL needs its own scheme; \
                 for the seeds of one deployment, use rediss-cluster:// or rediss-sentinel:// \
                 (redis-cluster:// or redis-sentinel:// without TLS)"
            }
        }
        .into());
    }

    // The `url` crate rejects credentials without a host.
    let placeholder = if host.is_empty() { "localhost" } else { "" };
    let url = Url::parse(&format!("redis://{authority}{placeholder}{tail}"))
        .map_err(|error| error.to_string())?;
    check_query(kind, &url)?;
    Ok(url)
}

/// Rejects unknown parameters, and a password that a wrong separator has joined to another part.
fn check_query(kind: Kind, url: &Url) -> Result<(), String> {
    let known = [&COMMON_PARAMETERS, kind.parameters()].concat();
    let accepted = [&*known, &TLS_PARAMETERS, &IGNORED_PARAMETERS].concat();
    if kind != Kind::Cluster && parameter(url, "shards").is_some() {
        return Err(
            "`shards` requires a rediss-cluster:// URL (redis-cluster:// without TLS)".into()
        );
    }
    if url.query_pairs().any(|(name, _)| !accepted.contains(&&*name)) {
        return Err(format!("unknown query parameter; expected one of {}", known.join(", ")));
    }

    // These parts are displayed as the node's name or address.
    let is_in_parameter =
        url.query_pairs().any(|(name, value)| !is_secret(&name) && contains_password(&value));
    if is_in_parameter || contains_password(url.path()) {
        return Err(
            "the query must start with `?`, and its parameters must be separated by `&`".into()
        );
    }
    Ok(())
}

fn is_secret(parameter: &str) -> bool {
    matches!(parameter, "pass" | "password" | "sentinelPassword")
}

fn contains_password(part: &str) -> bool {
    let part = part.to_lowercase();
    part.contains("password=") || part.contains("pass=")
}

fn check_tls_parameters(url: &Url, requires_tls: bool) -> Result<(), String> {
    for (name, value) in url.query_pairs() {
        let wants_tls = match (&*name, &*value.to_ascii_lowercase()) {
            ("ssl" | "tls", "true" | "1") | ("ssl_cert_reqs", "required" | "cert_required") => true,
            ("ssl" | "tls", "false" | "0") => false,
            ("ssl" | "tls", _) => return Err("`ssl` and `tls` must be true or false".to_owned()),
            ("ssl_cert_reqs", _) => {
                let option = Remedy::SkipVerificationOption;
                return Err(format!(
                    "to accept any certificate, remove `ssl_cert_reqs` and use {option}"
                ));
            }
            _ => continue,
        };
        if wants_tls != requires_tls {
            return Err(
                "a parameter contradicts the scheme; the scheme starts with rediss for TLS, and with redis otherwise".to_owned(),
            );
        }
    }
    Ok(())
}

fn parameter(url: &Url, name: &str) -> Option<String> {
    let (_, value) = url.query_pairs().find(|(key, value)| key == name && !value.is_empty())?;
    Some(value.into_owned())
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| "percent-encoded text must be valid UTF-8")?.into_owned())
}

/// Returns the addresses to connect to. For Sentinel and Cluster, these are the URL's `node`
/// parameters followed by its host.
fn servers(kind: Kind, url: &Url) -> Result<ServerConfig, String> {
    let port = url.port().unwrap_or(if kind == Kind::Sentinel { SENTINEL_PORT } else { PORT });
    let server = Server::new(url.host_str().unwrap_or_default(), port);

    let mut hosts = Vec::new();
    for (_, node) in url.query_pairs().filter(|(name, _)| name == "node") {
        let node = HostPort::parse(&node).filter(|node| !node.host.is_empty());
        let HostPort { host, port } = node.ok_or("each `node` parameter must be host:port")?;
        hosts.push(Server::new(host, port));
    }
    hosts.push(server.clone());

    Ok(match kind {
        Kind::Standalone => ServerConfig::Centralized { server },
        Kind::Cluster => {
            ServerConfig::Clustered { hosts, policy: ClusterDiscoveryPolicy::default() }
        }
        Kind::Sentinel => ServerConfig::new_sentinel(
            hosts.iter().map(|server| (&*server.host, server.port)).collect(),
            master_name(url)?,
        ),
        #[cfg(unix)]
        Kind::Unix => ServerConfig::new_unix_socket(decode(url.path())?),
        #[cfg(not(unix))]
        Kind::Unix => return Err("this platform does not support Unix sockets".into()),
    })
}

fn master_name(url: &Url) -> Result<String, &'static str> {
    let is_name = |key: &str| matches!(key, "sentinelServiceName" | "sentinelMasterId");
    let name = parameter(url, "sentinelServiceName").or_else(|| parameter(url, "sentinelMasterId"));
    let name = name.ok_or("the master's name is missing: add ?sentinelServiceName=mymaster")?;

    let alias = parameter(url, "sentinelMasterId");
    if alias.is_some() && url.query_pairs().any(|(key, value)| is_name(&key) && value != name) {
        return Err("the URL names different masters");
    }
    Ok(name)
}

fn database(kind: Kind, url: &Url) -> Result<Option<u8>, &'static str> {
    let in_path = if kind == Kind::Unix { "" } else { url.path().trim_matches('/') };
    let db = parameter(url, "db").unwrap_or_else(|| in_path.to_owned());
    let has_other =
        url.query_pairs().any(|(name, value)| name == "db" && !value.is_empty() && value != db);
    let path_differs = !in_path.is_empty() && in_path != db;
    if has_other || path_differs {
        return Err("the URL names different databases");
    }

    match (kind, &*db) {
        // The default database needs no `SELECT`, which proxies and ACLs may refuse.
        (_, "" | "0") => Ok(None),
        (Kind::Cluster, _) => Err("a Cluster only supports database 0"),
        (_, number) => {
            number.parse().map(Some).map_err(|_| "the database is not a number from 0 to 255")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse_url(url: &str) -> Result<Config, ConfigError> {
        Endpoint::parse_standalone(url).map(|endpoint| endpoint.config)
    }

    fn node_name(config: &Config) -> Result<NodeName, ConfigError> {
        Endpoint::from(config.clone()).standalone_name()
    }

    #[test]
    fn a_url_may_carry_user_password_and_database() {
        let config = parse_url("redis://alice:s%40crt@db.example:6380/3").unwrap();
        assert_eq!(config.username.as_deref(), Some("alice"));
        assert_eq!(config.password.as_deref(), Some("s@crt"));
        assert_eq!(config.database, Some(3));
        assert_eq!(node_name(&config).unwrap().as_str(), "db.example:6380");

        let config = parse_url("valkey://:pw@db.example").unwrap();
        assert_eq!(config.username, None);
        assert_eq!(config.password.as_deref(), Some("pw"));
        assert_eq!(node_name(&config).unwrap().as_str(), "db.example:6379");
    }

    #[cfg(unix)]
    #[test]
    fn redis_rs_parameters_are_accepted() {
        for url in [
            "unix:///r.sock?db=2&user=%25u&pass=pass%3D+%26&protocol=3",
            "valkey+unix:///r.sock?pass=pass%3D+%26&user=%25u&db=2&protocol=resp2",
            "redis://%25u:pass%3D%20%26@h/2?protocol=resp3",
            "redis://h/2?user=%25u&pass=pass%3D+%26&protocol=2",
        ] {
            let Config { username, password, database, .. } = parse_url(url).unwrap();
            assert_eq!((username.as_deref(), password.as_deref()), (Some("%u"), Some("pass= &")));
            assert_eq!(database, Some(2));
        }
    }

    #[test]
    fn pasted_urls_are_accepted_or_explained() {
        for (url, expected) in [
            ("redis://h?family=0", Ok(None)),
            ("redis://h:6379/?family=6&db=0", Ok(None)),
            ("redis://h?db=2", Ok(Some(2))),
            ("redis://h/2?db=2", Ok(Some(2))),
            ("REDIS://h/1?decode_responses=True&ssl=False", Ok(Some(1))),
            #[cfg(feature = "rustls")]
            ("rediss://h?ssl=true&ssl_cert_reqs=CERT_REQUIRED", Ok(None)),
            ("redis://h/0?db=2", Err("different databases")),
            ("redis://h?db=1&db=2", Err("different databases")),
            ("redis-cluster://h?db=2", Err("only supports database 0")),
            ("redis://h?ssl=true", Err("starts with rediss for TLS")),
            ("https://h:2379", Err("write etcds for https")),
            ("redis://h?ssl_cert_reqs=none", Err("danger_skip_verification")),
            ("redis://h?keyPrefix=app", Err("unknown query parameter")),
            ("\"redis://h\"", Err("remove any quotes")),
            ("REDIS_URL=redis://h", Err("variable name")),
            ("redis-cli --tls -u redis://h", Err("command before it")),
        ] {
            match (parse(url).map(|endpoint| endpoint.config.database), expected) {
                (Err(error), Err(advice)) => assert!(error.contains(advice), "{url}: {error}"),
                (parsed, _) => assert_eq!(parsed.ok(), expected.ok(), "{url}"),
            }
        }
    }

    #[test]
    fn seed_lists_and_sentinel_urls_of_other_clients_are_accepted() {
        let sentinel = "redis-sentinel://u:p,w@a/2?sentinelServiceName=m&node=b:1&node=[::1]:26379";
        for (url, canonical) in [
            ("redis-cluster://a,b:1, c", "redis-cluster://a?node=b:1&node=c:6379"),
            ("redis-cluster://:p@a,b?node=c:1", "redis-cluster://:p@a?node=c:1&node=b:6379"),
            ("redis-sentinel://u:p,w@a,b:1,[::1]/2?sentinelServiceName=m", sentinel),
            ("redis-sentinel://u:p,w@a,b:1,[::1]/2?sentinelMasterId=m", sentinel),
            ("redis+sentinel://u:p,w@a,b:1,[::1]/m/2", sentinel),
            ("redis-sentinel://u:p,w@a,b:1,[::1]/2#m", sentinel),
            ("redis-sentinel://a/m", "redis-sentinel://a?sentinelServiceName=m"),
        ] {
            let settings = |url| {
                let Config { server, username, password, database, .. } = parse(url)?.config;
                Ok::<_, String>((server, username, password, database))
            };
            assert_eq!(settings(url), Ok(settings(canonical).unwrap()), "{url}");
        }

        for (url, advice) in [
            ("redis://a,b", "use rediss-cluster://"),
            ("redis-cluster://a;b", "separate the seeds with commas"),
            ("redis-cluster://a,b&password=c", "separate the seeds with commas"),
            ("redis-cluster://a,b:port", "separate the seeds with commas"),
            ("redis-cluster://:p,w/x@a", "percent-encoded"),
            ("redis-sentinel://a/m?sentinelServiceName=other", "different masters"),
            ("redis-sentinel://a/m&sentinelPassword=x", "separated by `&`"),
            ("redis-sentinel://:p#w@a/m", "percent-encoded"),
            ("redis-sentinel://a,b/2", "add ?sentinelServiceName"),
        ] {
            let error = parse(url).err().unwrap();
            assert!(error.contains(advice), "{url}: {error}");
        }
    }

    #[test]
    fn an_ipv6_address_is_a_host() {
        let config = parse_url("redis://[::1]:6380").unwrap();
        assert_eq!(node_name(&config).unwrap().as_str(), "[::1]:6380");
    }

    #[test]
    fn a_malformed_url_is_refused_and_its_password_is_not_shown() {
        for url in [
            "",
            "127.0.0.1:6379",
            "redis://",
            "redis://:6379",
            "redis:///1",
            "redis://u:hunter2@",
            "redis://u:hunter2@h:99999",
            "redis://u:hunter2@h:port",
            "redis://u:hunter2@h/notadb",
            "redis://u:hunter2@h/256",
            "redis://u:hunter2@h/-1",
            "redis://u:hunter2@h/1?db=2",
            "http://u:hunter2@h",
            "redis-cluster://u:hunter2@h:1",
            "redis-sentinel://u:hunter2@h:1",
            "u:hunter2@h",
            "redis+unix:///r.sock&password=hunter2",
            "unix:///r.sock&pass=hunter2",
            "unix:///r.sock?user=u;pass=hunter2",
            "unix:///r.sock?pass=a#hunter2",
            "unix:///r.sock?pass=a&hunter2",
            "unix://r.sock?pass=a@hunter2",
            "unix-cluster:///r.sock?pass=hunter2",
            "redis://h?pass=hunter2&password=hunter2",
            "redis://:hunter2@h?pass=hunter2",
            "redis://h?protocol=hunter2",
            "redis://:hunter2#insecure",
            "redis://u:hunter2",
            "redis://u:hun/ter2@h",
        ] {
            let error = parse_url(url).expect_err(url);
            assert_matches!(error, ConfigError::Url { .. }, "{url}: {error:?}");
            let shown = format!("{error} {error:?}");
            assert!(!shown.contains("hunter2"), "{shown}");
        }
    }

    #[test]
    fn password_delimiters_must_be_percent_encoded() {
        for login in [":hunter/2", "u:?hunter2", "hunter#2", "u/:hunter2", ":/#?"] {
            let error = parse_url(&format!("redis://{login}@h:6379/3")).unwrap_err().to_string();
            assert!(error.contains("percent-encoded") && error.contains("h:6379"), "{error}");
            assert!(!error.contains("hunter"), "{error}");
        }
        let config = parse_url("redis://:hunter%2F2%3F%23@h:6379/3").unwrap();
        assert_eq!(config.password.as_deref(), Some("hunter/2?#"));
    }

    #[cfg(not(feature = "rustls"))]
    #[test]
    fn tls_without_the_feature_says_which_feature() {
        let error = parse_url("rediss://h").unwrap_err();
        assert!(error.to_string().contains("rustls"), "{error}");
    }

    #[cfg(feature = "rustls")]
    #[test]
    fn tls_is_set_up_with_the_feature() {
        assert!(parse("rediss://h").unwrap().requires_tls);
        assert!(!parse("redis://h").unwrap().requires_tls);
    }

    #[test]
    fn clusters_and_sentinels_are_not_nodes() {
        let cluster = Config::from_url("redis-cluster://h:1?node=i:2").unwrap();
        assert_matches!(node_name(&cluster), Err(ConfigError::NotStandalone { .. }));
        let sentinel = Config::from_url("redis-sentinel://h:1?sentinelServiceName=s").unwrap();
        assert_matches!(node_name(&sentinel), Err(ConfigError::NotStandalone { .. }));
    }

    #[test]
    fn bare_path_is_pointed_to_the_schemes_for_sockets_and_files() {
        for path in ["/var/lib/app/locks", "locks.db", "data/locks.sqlite3", "~/locks"] {
            assert!(parse(path).is_err_and(|reason| reason.contains("sqlite://")), "{path}");
        }
        for path in ["/run/redis.sock", "./redis.sock"] {
            assert!(parse(path).is_err_and(|reason| reason.contains("redis+unix://")), "{path}");
        }
    }
}
