//! Interprets the connection parameters of libpq and of the other drivers that may share a `DATABASE_URL`.
//!
//! A parameter is applied, ignored because it cannot affect security or the choice of server, or refused.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use tokio_postgres::Config;

use super::{
    conninfo::Parameter,
    tls::{Mode, SslParams, Variables, is_tls13},
};

/// Settings of other drivers' pools, caches and sessions, in lowercase.
const IGNORED: [&str; 8] = [
    // libpq. `sslpassword` is safe to ignore, because an encrypted key is refused.
    "client_encoding target_session_attrs fallback_application_name sslcompression sslpassword krbsrvname gsslib \
     gssdelegation sslkeylogfile ssl_max_protocol_version min_protocol_version max_protocol_version",
    // sqlx and SQLAlchemy.
    "statement-cache-capacity prepared_statement_cache_size prepare_threshold async_fallback command_timeout",
    // Rails.
    "adapter pool encoding timeout prepared_statements advisory_locks checkout_timeout reaping_frequency idle_timeout \
     schema_search_path statement_limit min_messages max_connections min_connections max_age keepalive \
     reconnect insert_returning schema_order",
    // Prisma.
    "pgbouncer schema connection_limit pool_timeout socket_timeout statement_cache_size max_connection_lifetime \
     max_idle_connection_lifetime",
    // node-postgres.
    "uselibpqcompat statement_timeout query_timeout lock_timeout idle_in_transaction_session_timeout",
    // JDBC.
    "currentschema connecttimeout sockettimeout logintimeout preparethreshold preparedstatementcachequeries \
     preferquerymode rewritebatchedinserts targetservertype loadbalancehosts hostrecheckseconds tcpkeepalive \
     stringtype defaultrowfetchsize assumeminserverversion autosave binarytransfer loggerlevel",
    // pgx, Ecto, Django and Doctrine.
    "search_path timezone default_query_exec_mode pool_max_conns pool_min_conns pool_max_conn_lifetime \
     pool_max_conn_idle_time pool_health_check_period pool_size conn_max_age serverversion charset",
    // Supabase.
    "supa workaround",
];

/// Parameters that the client does not implement, and that would be unsafe to ignore.
const UNSUPPORTED: &str = "sslcrl sslcrldir sslcertmode sslidentity sslfactory sslhostnameverifier gssencmode \
    require_auth requirepeer service passfile replication";

/// Variables that apply unless the connection string sets their parameter.
const VARIABLES: [(&str, &str); 10] = [
    ("PGPASSWORD", "password"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGSERVICE", "service"),
];

/// These apply only if the string names no host, so that a stray variable cannot move a client to other locks.
const SERVER_VARIABLES: [(&str, &str); 5] = [
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
];

#[derive(Default)]
pub(super) struct Settings {
    /// The values by libpq's names. An empty value counts as unset.
    values: BTreeMap<String, Vec<u8>>,
    pub(super) ssl: SslParams,
}

impl Settings {
    /// Applies the connection string's `parameters`, and then fills the unset ones from the environment
    /// `variables`.
    pub(crate) fn new(parameters: &[Parameter], variables: Variables<'_>) -> Result<Self, String> {
        let mut settings = Self::default();
        for parameter in parameters {
            settings.apply(parameter)?;
        }

        // If the string names a host, a stray variable such as `PGPORT` must not redirect the client to other
        // locks.
        let has_host = settings.is_set("host") || settings.is_set("hostaddr");
        let server_variables: &[_] = if has_host { &[] } else { &SERVER_VARIABLES };
        for (name, key) in VARIABLES.iter().chain(server_variables) {
            let Some(value) = variables(name) else { continue };
            if settings.is_set(key) {
                continue;
            }

            if let Err(reason) = settings.apply(&Parameter::new(key, value)) {
                // The TLS settings read the first three themselves. libpq takes the server from
                // `PGSERVICE` only if the string names no host.
                let may_ignore = contains("sslcertmode sslcrl sslcrldir", key)
                    || (*key == "service" && has_host);
                if !may_ignore {
                    return Err(format!("{name}: {reason}"));
                }
                tracing::warn!(%reason, "{name} is ignored");
            }
        }
        Ok(settings)
    }

    fn is_set(&self, key: &str) -> bool {
        self.values.get(key).is_some_and(|value| !value.is_empty())
    }

    /// Returns the entries of `host`, `hostaddr` or `port`. An unset list has one empty entry.
    pub(crate) fn list(&self, key: &str) -> Vec<String> {
        let text = String::from_utf8_lossy(self.values.get(key).map_or(&[], Vec::as_slice));
        text.split(',').map(|entry| entry.trim().to_owned()).collect()
    }

    /// Returns the settings that all hosts share.
    pub(crate) fn config(&self) -> Result<Config, String> {
        let mut url = "postgres://?application_name=quorumlock".to_owned();
        for (key, value) in self.values.iter().filter(|(key, _)| is_forwarded(key)) {
            if !value.is_empty() {
                url.extend(["&", &query_pair(key, value)]);
            }
        }

        let mut config: Config = url.parse().map_err(|_| "a parameter has an invalid value")?;
        if let Some(password) = self.values.get("password").filter(|value| !value.is_empty()) {
            config.password(password);
        }
        Ok(config)
    }

    /// Validates a parameter, and stores it in `self.values` under libpq's name. A TLS parameter
    /// also updates `self.ssl`.
    ///
    /// The first matching rule applies. An empty arm accepts the parameter, which is then only stored.
    fn apply(&mut self, parameter: &Parameter) -> Result<(), String> {
        let lowercase_key = parameter.key.to_ascii_lowercase();
        let key = libpq_name(&lowercase_key);
        let text = String::from_utf8_lossy(&parameter.value);
        let path = || Some(text.to_string()).filter(|path| !path.is_empty());
        let ssl = &mut self.ssl;

        let lowercase_value = text.to_ascii_lowercase();
        match (key, lowercase_value.as_str()) {
            // TLS settings.
            ("sslmode", mode) => ssl.mode = Some(Mode::parse(mode)?),
            ("sslrootcert", _) => ssl.root_cert = path(),
            ("sslcert", _) => ssl.cert = path(),
            ("sslkey", _) => ssl.key = path(),
            ("ssl", "true" | "1") | ("requiressl", "1") => ssl.require_at_least(Mode::Require),
            // This disables TLS only if no mode has been set.
            ("ssl", "false" | "0" | "disable") => ssl.mode = ssl.mode.or(Some(Mode::Disable)),
            ("ssl", mode) => {
                ssl.require_at_least(Mode::parse(mode).map_err(|_| invalid(parameter))?);
            }
            ("sslaccept", "strict")
            | ("sslfactory", "org.postgresql.ssl.defaultjavasslfactory") => {
                ssl.require_at_least(Mode::VerifyFull);
            }
            ("sslsni", flag @ ("0" | "1")) => ssl.omits_server_name = flag == "0",
            // An empty value counts as unset.
            ("ssl_min_protocol_version" | "sslsni" | "unix_sock", "") => {}
            ("ssl_min_protocol_version", version) => {
                ssl.requires_tls13 = Some(is_tls13(version).ok_or_else(|| invalid(parameter))?);
            }

            ("unix_sock", _) => self.set_socket(&text, parameter)?,

            // Rails, sqlx and asyncpg write session settings this way. They have no effect here.
            _ if key.starts_with("variables[") || key.starts_with("options[") => {}
            // Values that are read later, or that require nothing of this client.
            ("host" | "hostaddr" | "port" | "password", _)
            | ("gssencmode" | "sslcertmode", "allow")
            | ("gssencmode", "disable" | "prefer")
            | ("requiressl", "0")
            | ("sslaccept", "accept_invalid_certs")
            | (
                "sslfactory",
                "org.postgresql.ssl.nonvalidatingfactory" | "org.postgresql.ssl.libpqfactory",
            ) => {}
            _ if IGNORED.iter().any(|names| contains(names, key)) => {}

            // A *forwarded* parameter is passed on to tokio-postgres, and an unsupported one is
            // refused. For both, an empty value counts as unset.
            (_, "") if is_forwarded(key) || contains(UNSUPPORTED, key) => {}
            _ if contains(UNSUPPORTED, key) => {
                return Err(format!("the parameter {key:?} is not supported with this value"));
            }

            // Let tokio-postgres validate this parameter alone, so that the error can name it.
            _ if is_forwarded(key) => {
                let url = format!("postgres://?{}", query_pair(key, &parameter.value));
                url.parse::<Config>().map_err(|_| invalid(parameter))?;
            }
            _ => return Err(invalid(parameter)),
        }

        self.values.insert(key.to_owned(), parameter.value.clone());
        Ok(())
    }

    /// Sets the host and port from a socket path such as `/run/postgresql/.s.PGSQL.5432`. pg8000
    /// names the socket itself, whereas libpq takes its directory as the host.
    fn set_socket(&mut self, path: &str, parameter: &Parameter) -> Result<(), String> {
        if !path.starts_with('/') {
            return Err(invalid(parameter));
        }
        let (directory, port) = path.rsplit_once("/.s.PGSQL.").ok_or_else(|| invalid(parameter))?;
        self.values.insert("host".to_owned(), directory.into());
        self.values.insert("port".to_owned(), port.into());
        Ok(())
    }
}

fn libpq_name(key: &str) -> &str {
    match key {
        "username" => "user",
        "database" => "dbname",
        "applicationname" | "application-name" => "application_name",
        "channelbinding" => "channel_binding",
        "keepalives_retries" => "keepalives_count",
        "ssl-mode" => "sslmode",
        "ssl-root-cert" | "ssl-ca" => "sslrootcert",
        "ssl-cert" => "sslcert",
        "ssl-key" => "sslkey",
        other => other,
    }
}

/// Whether tokio-postgres parses the value.
fn is_forwarded(key: &str) -> bool {
    let keys = "user dbname options application_name sslnegotiation channel_binding connect_timeout \
        tcp_user_timeout keepalives keepalives_idle keepalives_interval keepalives_count load_balance_hosts";
    contains(keys, key)
}

fn query_pair(key: &str, value: &[u8]) -> String {
    let key = if key == "keepalives_count" { "keepalives_retries" } else { key };
    format!("{key}={}", percent_encode(value, NON_ALPHANUMERIC))
}

fn contains(names: &str, key: &str) -> bool {
    names.split(' ').any(|name| name == key)
}

fn invalid(Parameter { key, advice, .. }: &Parameter) -> String {
    // A malformed pair, such as `password:secret`, is all key.
    let is_plain = key.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    match advice {
        Some(advice) => format!("a parameter is unknown or has an invalid value; {advice}"),
        None if is_plain => format!("the parameter {key:?} is unknown or has an invalid value"),
        None => "a parameter is not of the form name=value".to_owned(),
    }
}
