//! Parses `mysql://` and `mariadb://` URLs.

use std::fs;

use sqlx::{
    ConnectOptions,
    mysql::{MySqlConnectOptions, MySqlSslMode},
};
use url::Url;

use super::MySqlStore;

/// sqlx ignores other parameters, which could silently leave a connection without TLS.
const PARAMETERS: &str = "ssl-mode ssl-ca ssl-cert ssl-key sslmode sslca sslcert sslkey socket \
    charset collation timezone time-zone statement-cache-capacity allow-replica";

/// Returns the store, or the reason why the URL is invalid.
pub(crate) fn parse(text: &str) -> Result<MySqlStore, String> {
    let advice = "expected mysql://user:password@host:port/database, with any / ? # @ in the password percent-encoded";
    let mut url = Url::parse(text).map_err(|error| format!("{error}; {advice}"))?;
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
    if url.query_pairs().any(|(name, _)| !PARAMETERS.split(' ').any(|known| known == name)) {
        return Err(
            "unknown parameter; use ssl-mode, ssl-ca, ssl-cert, ssl-key, socket or allow-replica"
                .to_owned(),
        );
    }

    let options = MySqlConnectOptions::from_url(&url).map_err(|error| error.to_string())?;
    // Matches both spellings, such as `ssl-ca` and `sslca`.
    let value = |name: &str| url.query_pairs().find(|(known, _)| known.replace('-', "") == name);
    for (name, path) in ["sslca", "sslcert", "sslkey"].into_iter().filter_map(value) {
        fs::metadata(&*path).map_err(|error| format!("cannot read the file in {name}: {error}"))?;
    }

    // A CA without an `ssl-mode` enables verification, because sqlx's default mode would ignore it.
    let must_verify = value("sslca").is_some() && value("sslmode").is_none();
    let options =
        if must_verify { options.ssl_mode(MySqlSslMode::VerifyIdentity) } else { options };

    let store = MySqlStore::open(&options);
    match value("allowreplica").as_ref().map(|(_, text)| &**text) {
        Some("true") => Ok(store.allow_replica()),
        Some("false") | None => Ok(store),
        Some(_) => Err("allow-replica must be true or false".to_owned()),
    }
}
