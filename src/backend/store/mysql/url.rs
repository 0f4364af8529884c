//! Parses `mysql://` and `mariadb://` URLs.

use std::{borrow::Cow, fs};

use sqlx::{
    ConnectOptions,
    mysql::{MySqlConnectOptions, MySqlSslMode},
};
use url::Url;

use super::MySqlStore;

/// sqlx ignores other parameters, which could silently leave a connection without TLS.
const PARAMETERS: &str = "ssl-mode ssl-ca ssl-cert ssl-key sslmode sslca sslcert sslkey socket \
    charset collation timezone time-zone statement-cache-capacity allow-replica";

/// Doctrine's URLs state the server's version, which has no effect on the connection.
const IGNORED_PARAMETER: &str = "serverVersion";

/// Returns the store, or the reason why the URL is invalid.
pub(crate) fn parse(text: &str) -> Result<MySqlStore, String> {
    let advice = "expected mysql://user:password@host:port/database, with any / ? # @ in the password percent-encoded";
    let mut url = Url::parse(text).map_err(|error| format!("{error}; {advice}"))?;
    // An unencoded `#` or `/` in the password moves the rest of it into the fragment or the path.
    if url.fragment().is_some() || url.path().contains('@') {
        return Err(advice.to_owned());
    }

    let database = url.path().trim_end_matches('/').to_owned();
    url.set_path(&database);
    if url.host_str().is_some_and(|host| host.contains(',')) {
        return Err("MySQL takes one host; use the address of the primary".to_owned());
    }
    if database.is_empty() {
        return Err("the database is missing, as in mysql://user:password@host/app".to_owned());
    }

    // The error omits the name of the unknown parameter, which may be part of a password.
    let is_known =
        |name: &str| name == IGNORED_PARAMETER || PARAMETERS.split(' ').any(|known| known == name);
    if url.query_pairs().any(|(name, _)| !is_known(&name)) {
        return Err(
            "unknown parameter; use ssl-mode, ssl-ca, ssl-cert, ssl-key, socket or allow-replica"
                .to_owned(),
        );
    }

    let options = connect_options(&url)?;
    // sqlx would pass the brackets of an IPv6 address on to rustls.
    let host = options.get_host().trim_matches(['[', ']']).to_owned();
    let store = MySqlStore::open(&options.host(&host));
    // The lookup ignores hyphens, so this finds `allow-replica`.
    let allow_replica = find_parameter(&url, "allowreplica").map(|(_, value)| value);
    match allow_replica.as_deref() {
        Some("true") => Ok(store.allow_replica()),
        Some("false") | None => Ok(store),
        Some(_) => Err("allow-replica must be true or false".to_owned()),
    }
}

/// Converts the URL to sqlx's options, and checks that the TLS files that it names exist.
fn connect_options(url: &Url) -> Result<MySqlConnectOptions, String> {
    let options = MySqlConnectOptions::from_url(url).map_err(|error| error.to_string())?;
    for parameter in ["sslca", "sslcert", "sslkey"] {
        let Some((name, path)) = find_parameter(url, parameter) else { continue };
        fs::metadata(&*path).map_err(|error| format!("cannot read the file in {name}: {error}"))?;
    }

    // A CA without an `ssl-mode` enables verification, because sqlx's default mode would ignore it.
    let must_verify =
        find_parameter(url, "sslca").is_some() && find_parameter(url, "sslmode").is_none();
    Ok(if must_verify { options.ssl_mode(MySqlSslMode::VerifyIdentity) } else { options })
}

/// Returns a query parameter's name as written, and its value. Hyphens in the URL's names are
/// ignored, so `sslca` also finds `ssl-ca`.
fn find_parameter<'u>(url: &'u Url, name: &str) -> Option<(Cow<'u, str>, Cow<'u, str>)> {
    url.query_pairs().find(|(written, _)| written.replace('-', "") == name)
}
