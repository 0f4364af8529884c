//! Translates the settings of a sqlx pool to a libpq connection string.

use std::future::ready;

use percent_encoding::percent_decode_str;
use sqlx::{
    ConnectOptions, PgPool,
    postgres::{PgConnectOptions, PgSslMode},
};
use url::Url;

use super::LockerBuilder;
use crate::types::{Credentials, credentials::POOL_HAS_MOVED};

impl LockerBuilder {
    /// Connects to the PostgreSQL database of a sqlx pool, with its login and TLS settings.
    ///
    /// The client opens its own connections, so an exhausted pool cannot delay a renewal. Each new
    /// one uses the pool's current user and password, which `PgPool::set_connect_options` can rotate.
    /// If the pool's server, database or TLS settings change, new connections fail, because other
    /// clients may still hold locks in the old database.
    ///
    /// The pool's `after_connect` hook does not run. If it calls `SET ROLE`, a rotated user has no access to the
    /// schema that its predecessor created; run `ALTER ROLE … SET role` for each user instead.
    /// As in libpq, `sslrootcert` replaces the system's root certificates instead of adding to them.
    ///
    /// This replaces [`urls`](Self::urls) and [`credentials`](Self::credentials).
    /// [`connect`](Self::connect) fails if the pool has a parameter that this crate does not know.
    /// Without the `rustls` feature, it also fails if the server offers TLS, unless the pool has `sslmode=disable`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(pool: sqlx::PgPool) -> Result<(), quorumlock::ConnectError> {
    /// let locker = quorumlock::Locker::builder().settings_of(&pool).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[cfg_attr(docsrs, doc(cfg(all(feature = "postgres", feature = "sqlx"))))]
    pub fn settings_of(self, pool: &PgPool) -> Self {
        let options = pool.connect_options();
        let first = destination(&options);
        let user = keyword("user", options.get_username());
        let session = keyword("options", options.get_options().unwrap_or_default());
        let pool = pool.clone();
        self.urls(&format!("{first}{user}{session}")).credentials(move |_| {
            let current = pool.connect_options();
            ready(if destination(&current) == first {
                Ok(login(&current))
            } else {
                Err(POOL_HAS_MOVED)
            })
        })
    }
}

/// Only the URL reveals the password and the certificates. sqlx panics if the host or the user does
/// not fit into one, so both are replaced.
fn secrets(options: &PgConnectOptions) -> Url {
    options.clone().socket("/socket").username("user").to_url_lossy()
}

fn login(options: &PgConnectOptions) -> Credentials {
    let url = secrets(options);
    let password = percent_decode_str(url.password().unwrap_or_default()).decode_utf8_lossy();
    Credentials::new(options.get_username(), password)
}

fn host(options: &PgConnectOptions) -> String {
    match options.get_socket() {
        Some(directory) => directory.display().to_string(),
        None => options.get_host().trim_matches(['[', ']']).to_owned(),
    }
}

/// Returns the settings that must not change.
fn destination(options: &PgConnectOptions) -> String {
    let mut text = keyword("host", &host(options));
    text += &keyword("port", &options.get_port().to_string());
    text += &keyword("dbname", options.get_database().unwrap_or(options.get_username()));

    let verifies = matches!(options.get_ssl_mode(), PgSslMode::VerifyCa | PgSslMode::VerifyFull);
    for (key, value) in secrets(options).query_pairs() {
        match &*key {
            "statement-cache-capacity" => {}
            // Unlike libpq, sqlx prefers a socket.
            "hostaddr" if host(options).starts_with('/') => {}
            // Unlike libpq, sqlx ignores the roots in the other modes.
            "sslrootcert" if !verifies => {}
            // This includes any parameter that a later sqlx adds, so that the parser refuses it.
            _ => text += &keyword(&key, value.trim_prefix("file: ")),
        }
    }
    text
}

fn keyword(key: &str, value: &str) -> String {
    format!("{key}='{}' ", value.replace('\\', "\\\\").replace('\'', "\\'"))
}
