//! Turns a connection string into one configuration for each host. Errors never quote text that could belong to a
//! password.
//!
//! tokio-postgres parses connection strings too, but lacks the certificate parameters, and cannot skip an unresponsive
//! host.

use std::path::Path;

use tokio_postgres::Config;

use super::{
    conninfo::{self, ESCAPE},
    parameters::Settings,
    tls::{SslParams, Variables},
};

/// The default socket directory of Linux distributions. Other builds of libpq use `/tmp`.
const SOCKET_DIRECTORY: &str = "/var/run/postgresql";

pub(crate) struct Endpoint {
    pub(crate) hosts: Vec<Host>,
    pub(crate) ssl: SslParams,
}

pub(crate) struct Host {
    /// `host:port`, where the host may be a socket directory.
    pub(crate) address: String,
    pub(crate) config: Config,
}

impl Endpoint {
    /// Parses a connection string. The environment `variables` supply the parameters that it omits.
    pub(crate) fn parse(text: &str, variables: Variables<'_>) -> Result<Self, String> {
        let settings = Settings::new(&conninfo::split(text)?, variables)?;
        let config = settings.config()?;

        // The three lists are parallel, with one entry per host. An unset list equals `[""]`.
        let mut names = settings.list("host");
        let ips = settings.list("hostaddr");
        let ports = settings.list("port");
        let has_ips = ips != [""];
        if names == [""] {
            names = if has_ips { ips.clone() } else { vec![default_host().to_owned()] };
        }

        // As in libpq, `hostaddr` overrides a socket. The connection then uses TCP, and needs its TLS mode.
        for (name, ip) in names.iter_mut().zip(&ips) {
            if name.starts_with('/') && !ip.is_empty() {
                name.clone_from(ip);
            }
        }

        // A single port applies to all hosts.
        if ports.len() != 1 && ports.len() != names.len() {
            return Err("the numbers of hosts and ports differ".to_owned());
        }
        let mut hosts = Vec::new();
        for (name, port) in names.iter().zip(ports.iter().cycle()) {
            hosts.push(Host::new(name, port, config.clone())?);
        }

        // A host with a `hostaddr` entry is reached at that IP address, without a DNS lookup.
        if has_ips && ips.len() != hosts.len() {
            return Err("the numbers of hosts and hostaddr values differ".to_owned());
        }
        for (host, ip) in hosts.iter_mut().zip(&ips).filter(|(_, ip)| !ip.is_empty()) {
            host.config.hostaddr(ip.parse().map_err(|_| "hostaddr must be an IP address")?);
        }

        let mut ssl = settings.ssl;
        ssl.is_local = hosts.iter().all(Host::is_socket);
        Ok(Self { hosts, ssl })
    }
}

fn default_host() -> &'static str {
    if Path::new(SOCKET_DIRECTORY).is_dir() {
        SOCKET_DIRECTORY
    } else if cfg!(unix) {
        "/tmp"
    } else {
        "localhost"
    }
}

impl Host {
    fn new(host: &str, port: &str, mut config: Config) -> Result<Self, String> {
        let is_socket = host.starts_with('/');
        let has_separator = !is_socket && host.contains([' ', '=', '/', '@', ';']);
        if host.is_empty() || host.contains(char::is_control) || has_separator {
            return Err(
                "the host is missing or invalid; for a socket, set host=/run/postgresql".to_owned()
            );
        }
        let port: u16 = match port {
            "" => 5432,
            port => port.parse().map_err(|_| format!("the port is invalid; {ESCAPE}"))?,
        };

        config.host(host).port(port);
        let is_ipv6 = host.contains(':') && !is_socket;
        let address = if is_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Ok(Self { address, config })
    }

    pub(crate) fn is_socket(&self) -> bool {
        self.address.starts_with('/')
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio_postgres::config::ChannelBinding;

    use super::{super::tls::Mode, *};

    fn parse(text: &str, variables: &[(&str, &str)]) -> Result<Endpoint, String> {
        Endpoint::parse(text, &|name| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        })
    }

    fn first_host(text: &str, variables: &[(&str, &str)]) -> Host {
        parse(text, variables).unwrap().hosts.remove(0)
    }

    #[test]
    fn every_host_gets_its_port_and_the_credentials() {
        for (url, expected) in [
            ("postgres://u:p%40@a,b:7/db", &["a:5432", "b:7"][..]),
            ("POSTGRESQL://u:p@@[::1],[::2]:7/db?pgbouncer=true", &["[::1]:5432", "[::2]:7"]),
            ("postgres:///db?host=/run/pg,b&port=7&user=u&password=p@", &["/run/pg:7", "b:7"]),
            ("postgresql+psycopg2://u:p%40@/db?host=a:6&host=b:7", &["a:6", "b:7"]),
            ("postgresql+psycopg_async://u:p%40@/db?host=a&host=b", &["a:5432", "b:5432"]),
            ("postgres://u:p%40@/db?host=/cloudsql/p:r:i", &["/cloudsql/p:r:i:5432"]),
            ("postgis://u:p%40@a/db?pool=5&encoding=utf8&variables%5Bx%5D=1", &["a:5432"]),
            ("jdbc:postgresql://a:7/db?user=u&password=p%40&currentSchema=s", &["a:7"]),
            ("postgres://a:7?user=u&password=p@&dbname=db", &["a:7"]),
            ("postgres://[::1]?user=u&password=p@&dbname=db", &["[::1]:5432"]),
            (
                "postgres://u:p%40@a/db?reconnect=true&insert_returning=true&application-name=a",
                &["a:5432"],
            ),
            (
                "postgres://u:p%40@a/db?min_protocol_version=3.2&max_protocol_version=latest",
                &["a:5432"],
            ),
            ("postgres://u:p%40@a/db?options=--app.password%3Da&sslsni=", &["a:5432"]),
            ("postgresql+pg8000://u:p%40@/db?unix_sock=/run/pg/.s.PGSQL.7", &["/run/pg:7"]),
            ("host=a,::1 port=6,7 dbname=db user=u password=p@", &["a:6", "[::1]:7"]),
            (" user = 'u'\n password='\\p@' dbname=x dbname=d\\b host=a options=''", &["a:5432"]),
            ("host=/a,/b hostaddr=::1, dbname=db user=u password=p@", &["[::1]:5432", "/b:5432"]),
            ("hostaddr=::1,::2 dbname=db user=u password=p@", &["[::1]:5432", "[::2]:5432"]),
        ] {
            let hosts = parse(url, &[]).unwrap().hosts;
            assert_eq!(hosts.iter().map(|host| &host.address).collect::<Vec<_>>(), expected);
            for Host { config, .. } in hosts {
                assert_eq!((config.get_user(), config.get_dbname()), (Some("u"), Some("db")));
                assert_eq!(config.get_password(), Some(&b"p@"[..]));
            }
        }
    }

    #[test]
    fn password_may_contain_question_marks() {
        for password in ["a?b", "?", "1?2", "a?b=c?", "a:b?c"] {
            let Host { address, config } =
                first_host(&format!("postgres://u:{password}@a/db?port=7"), &[]);
            assert_eq!((&*address, config.get_password()), ("a:7", Some(password.as_bytes())));
        }
    }

    #[test]
    fn socket_options_have_the_names_and_units_of_libpq() {
        let text = "host=a gssencmode=disable keepalives_count=3 tcp_user_timeout=9000";
        let Host { config, .. } = first_host(text, &[]);
        assert_eq!(config.get_keepalives_retries(), Some(3));
        assert_eq!(config.get_tcp_user_timeout(), Some(&Duration::from_secs(9)));
    }

    #[test]
    fn each_dialect_selects_its_tls_mode_and_variables_only_raise_the_default() {
        for (text, variable, expected) in [
            ("postgres://a?ssl=true", "", Mode::Require),
            ("postgres://a?ssl=false", "require", Mode::Disable),
            ("postgres://a?sslmode=no-verify", "", Mode::NoVerify),
            ("postgres://a?ssl-mode=VERIFY-CA", "", Mode::VerifyCa),
            ("postgres://a?ssl=verify-full", "", Mode::VerifyFull),
            ("postgres://a?sslmode=verify-full&ssl=true", "", Mode::VerifyFull),
            ("postgres://a?sslmode=verify-full&ssl=0", "", Mode::VerifyFull),
            ("postgres://a?sslaccept=strict&sslmode=require", "", Mode::VerifyFull),
            ("jdbc:postgresql://a?ssl=true", "", Mode::VerifyFull),
            ("jdbc:postgresql://a?ssl=true&sslmode=require", "", Mode::Require),
            ("postgres://a", "verify-full", Mode::VerifyFull),
            ("postgres://a?ssl=true", "verify-full", Mode::VerifyFull),
            ("postgres://a?sslmode=require", "verify-full", Mode::Require),
            ("postgres://a?sslrootcert=ca", "disable", Mode::VerifyCa),
            ("postgres://a?sslcert=ca", "", Mode::VerifyCa),
            ("host=/run/pg", "require", Mode::Prefer),
        ] {
            let variables = |name: &str| {
                (name == "PGSSLMODE" && !variable.is_empty()).then(|| variable.to_owned())
            };
            let ssl = parse(text, &[]).unwrap().ssl.with_variables(&variables).unwrap();
            assert_eq!(ssl.mode(), expected, "{text} with {variable:?}");
        }
    }

    #[test]
    fn variables_select_the_server_only_if_the_string_names_no_host() {
        let variables = [
            ("PGHOST", "b"),
            ("PGPORT", "7"),
            ("PGDATABASE", "x"),
            ("PGCHANNELBINDING", "require"),
        ];
        let Host { address, config } = first_host("postgres://a", &variables);
        assert_eq!((&*address, config.get_dbname()), ("a:5432", None));
        assert_eq!(config.get_channel_binding(), ChannelBinding::Require);
        let Host { address, config } = first_host("dbname=db channel_binding=prefer", &variables);
        assert_eq!((&*address, config.get_dbname()), ("b:7", Some("db")));
        assert_eq!(config.get_channel_binding(), ChannelBinding::Prefer);
        assert_eq!(first_host("user=u port=8", &variables).address, "b:8");
        assert_eq!(first_host("postgres:///db", &[]).is_socket(), cfg!(unix));
        assert!(parse("postgres:///db", &[("PGSERVICE", "s")]).is_err());
        assert!(parse("postgres://a", &[("PGCHANNELBINDING", "required")]).is_err());
    }

    #[test]
    fn variables_that_demand_an_unsupported_protection_are_refused() {
        for (name, value) in [
            ("PGREQUIREAUTH", "scram-sha-256"),
            ("PGREQUIREPEER", "postgres"),
            ("PGGSSENCMODE", "require"),
        ] {
            let error = parse("postgres://a", &[(name, value)]).err().unwrap();
            assert!(error.starts_with(name), "{error}");
        }
        assert!(parse("postgres://a?gssencmode=disable", &[("PGGSSENCMODE", "require")]).is_ok());
        for harmless in [("PGGSSENCMODE", "prefer"), ("PGSSLCRL", "file"), ("PGSERVICE", "other")] {
            assert!(parse("postgres://a", &[harmless]).is_ok(), "{harmless:?}");
        }
    }

    #[test]
    fn unsafe_and_malformed_parameters_are_refused_without_the_password() {
        for (text, cause) in [
            ("postgres://a?gssencmode=require", "gssencmode"),
            ("postgres://a?password=hunter2&sslcrl=file", "sslcrl"),
            ("postgres://a?require_auth=scram-sha-256", "require_auth"),
            ("postgres://a?sslverify=yes", "sslverify"),
            ("postgres://a?ssl=maybe", "\"ssl\""),
            ("postgres://a?keepalives_count=many", "keepalives_count"),
            ("postgres://a?password:hunter2", "name=value"),
            ("postgres://a/db,host=b password=hunter2", "separators"),
            ("host=a password=x hunter2", "single quotes"),
            ("host=a password=x hunter=2", "single quotes"),
            ("host=a password='hunter2", "closing quote"),
            ("host=a user= password=hunter2", "single quotes"),
            ("host=a;secret=hunter2", "host is missing or invalid"),
            ("postgres://a/db;pwd=hunter2", "separators"),
            ("postgres://a/db password = hunter2", "separators"),
            ("host=a user=u;PWD=hunter2", "separators"),
            ("postgres:///db?unix_sock=/run/pg", "unix_sock"),
            ("host=a dbname=db,redis://:hunter2@b", "separators"),
            ("host=a,b hostaddr=::1", "hostaddr"),
        ] {
            let error = parse(text, &[]).err().unwrap();
            assert!(error.contains(cause) && !error.contains("hunter"), "{text}: {error}");
        }
    }
}
