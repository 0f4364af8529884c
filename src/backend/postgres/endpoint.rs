//! Parses `postgres://` URLs. Errors never quote text that could belong to a password.
//!
//! tokio-postgres parses most parameters, but lacks the certificate ones, and cannot skip an unresponsive host.

use percent_encoding::percent_decode_str;
use tokio_postgres::{Config, config::TargetSessionAttrs};

use super::tls::{Mode, SslParams};
use crate::types::urls::split_scheme;

/// Parameters that other drivers add to a shared `DATABASE_URL`, or that the client overrides.
const IGNORED: [&str; 7] = [
    "pgbouncer",
    "schema",
    "connection_limit",
    "pool_timeout",
    "statement-cache-capacity",
    "client_encoding",
    "target_session_attrs",
];
const ESCAPE: &str = "percent-encode special characters in the password";

pub(crate) struct Endpoint {
    pub(crate) hosts: Vec<Host>,
    pub(crate) ssl: SslParams,
}

pub(crate) struct Host {
    /// `host:port`, where the host may be a socket directory.
    pub(super) address: String,
    pub(super) config: Config,
}

impl Endpoint {
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        let (_, rest): (&str, &str) = split_scheme(url)
            .filter(|(scheme, _)| {
                matches!(&*scheme.to_ascii_lowercase(), "postgres" | "postgresql")
            })
            .ok_or("the scheme must be postgres or postgresql")?;
        let (rest, query): (&str, &str) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database): (&str, &str) = rest.split_once('/').unwrap_or((rest, ""));
        if database.contains('@') {
            return Err(format!("the database name contains '@'; {ESCAPE}"));
        }
        let (login, hosts): (&str, &str) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password): (&str, &str) = login.split_once(':').unwrap_or((login, ""));
        let (mut hosts, mut ports): (Vec<String>, Vec<String>) =
            hosts.split(',').map(split_address).unzip();
        let mut ssl: SslParams = SslParams::default();
        let mut others: String = format!("postgres:///{database}?application_name=quorumlock");
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value): (&str, &str) = pair.split_once('=').unwrap_or((pair, ""));
            let value: String = decode(value);
            match key {
                "host" => hosts = value.split(',').map(str::to_owned).collect(),
                "port" => ports = value.split(',').map(str::to_owned).collect(),
                "sslmode" => ssl.mode = Mode::parse(&value)?,
                "sslrootcert" => ssl.root_cert = Some(value),
                "sslcert" => ssl.cert = Some(value),
                "sslkey" => ssl.key = Some(value),
                _ if IGNORED.contains(&key) => {}
                _ => {
                    others.extend(["&", &pair.replace('@', "%40")]);
                    others.parse::<Config>().map_err(|_| invalid_parameter(key, query))?;
                }
            }
        }
        let mut config: Config = others.parse().map_err(|_| "the database name is not UTF-8")?;
        // This check also consumes login warnings, which would otherwise fail the first transaction.
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        if config.get_user().is_none() && !user.is_empty() {
            config.user(decode(user));
        }
        if config.get_password().is_none() && !password.is_empty() {
            config.password(percent_decode_str(password).collect::<Vec<u8>>());
        }
        if ports.len() != 1 && ports.len() != hosts.len() {
            return Err("the numbers of hosts and ports differ".to_owned());
        }
        if hosts.len() > 1 && !config.get_hostaddrs().is_empty() {
            return Err("hostaddr requires a single host".to_owned());
        }
        let hosts = hosts
            .iter()
            .zip(ports.iter().cycle())
            .map(|(host, port)| Host::new(host, port, config.clone()));
        Ok(Self { hosts: hosts.collect::<Result<_, _>>()?, ssl })
    }
}

impl Host {
    fn new(host: &str, port: &str, mut config: Config) -> Result<Self, String> {
        if host.is_empty() || host.contains(char::is_control) {
            return Err("the host is missing or invalid; for a socket, add ?host=/run/postgresql"
                .to_owned());
        }
        let port: u16 = match port {
            "" => 5432,
            port => port.parse().map_err(|_| format!("the port is invalid; {ESCAPE}"))?,
        };
        config.host(host).port(port);
        let is_ipv6: bool = host.contains(':') && !host.starts_with('/');
        let address: String =
            if is_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Ok(Self { address, config })
    }
}

fn split_address(address: &str) -> (String, String) {
    let (host, port): (&str, &str) =
        address.rsplit_once(':').filter(|_| !address.ends_with(']')).unwrap_or((address, ""));
    (decode(host.trim().trim_matches(['[', ']'])), port.to_owned())
}

fn invalid_parameter(key: &str, query: &str) -> String {
    if query.contains('@') || query.contains("password") {
        format!("a parameter is unknown or has an invalid value; {ESCAPE}")
    } else {
        format!("the parameter {key:?} is unknown or has an invalid value")
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_host_gets_its_port_and_the_credentials() {
        for (url, expected) in [
            ("postgres://u:p%40@a,b:7/db", &["a:5432", "b:7"][..]),
            ("POSTGRESQL://u:p@@[::1],[::2]:7/db?pgbouncer=true", &["[::1]:5432", "[::2]:7"]),
            ("postgres:///db?host=/run/pg,b&port=7&user=u&password=p@", &["/run/pg:7", "b:7"]),
        ] {
            let hosts: Vec<Host> = Endpoint::parse(url).unwrap().hosts;
            assert_eq!(hosts.iter().map(|host| &host.address).collect::<Vec<_>>(), expected);
            for Host { config, .. } in hosts {
                assert_eq!((config.get_user(), config.get_dbname()), (Some("u"), Some("db")));
                assert_eq!(config.get_password(), Some(&b"p@"[..]));
            }
        }
    }
}
