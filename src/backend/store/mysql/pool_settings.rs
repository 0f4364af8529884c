//! Follows the login of the application's pool, but not a move to another server.

use sqlx::{ConnectOptions, Error, MySqlPool, mysql::MySqlConnectOptions};

use super::route::for_connection;
use crate::types::credentials::POOL_HAS_MOVED;

/// The settings that must not change.
#[derive(PartialEq, Eq)]
struct Destination {
    host: String,
    port: u16,
    database: Option<String>,
    /// The socket, the TLS settings, and any parameter that a later sqlx adds.
    parameters: Vec<(String, String)>,
}

impl Destination {
    fn of(options: &MySqlConnectOptions) -> Self {
        // Only the URL reveals the certificates. sqlx panics if the host or the user does not fit into one.
        let url = options.clone().host("host").username("user").to_url_lossy();
        let mut parameters: Vec<_> = url.query_pairs().into_owned().collect();
        parameters.retain(|(name, _)| name != "charset" && name != "statement-cache-capacity");
        Self {
            host: options.get_host().to_owned(),
            port: options.get_port(),
            database: options.get_database().map(str::to_owned),
            parameters,
        }
    }
}

/// Returns a function that reads the pool's current options.
pub(super) fn follow(pool: MySqlPool) -> impl Fn() -> Result<MySqlConnectOptions, Error> {
    let first = Destination::of(&pool.connect_options());
    move || {
        let options = pool.connect_options();
        if Destination::of(&options) != first {
            return Err(Error::Configuration(POOL_HAS_MOVED.into()));
        }
        Ok(for_connection(&options))
    }
}
