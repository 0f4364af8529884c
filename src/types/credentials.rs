//! Credentials that are fetched for each new connection.

use std::{fmt, sync::Arc};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};

/// A password or token, and optionally a user name.
///
/// Returned by the [`credentials`](crate::LockerBuilder::credentials) callback. `Debug` omits the password.
#[derive(Clone)]
pub struct Credentials {
    pub(crate) username: Option<String>,
    pub(crate) password: String,
}

impl Credentials {
    /// Creates credentials for an ACL user.
    #[must_use]
    pub fn new(username: impl Into<String>, password: impl Into<String>) -> Self {
        Self { username: Some(username.into()), password: password.into() }
    }

    /// Creates credentials for the user named in the URL, or for the default user if there is none.
    #[must_use]
    pub fn password(password: impl Into<String>) -> Self {
        Self { username: None, password: password.into() }
    }

    /// Whether `text` repeats part of the password. Servers may truncate or escape the arguments that they echo.
    pub(crate) fn appears_in(&self, text: &str) -> bool {
        let password = self.password.as_bytes();
        let text = text.as_bytes();
        let size = password.len().clamp(1, 3);
        password.windows(size).any(|part| text.windows(size).any(|other| other == part))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Fetches the credentials for a server address.
pub(crate) type CredentialsCallback =
    Arc<dyn Fn(String) -> BoxFuture<'static, Result<Credentials, String>> + Send + Sync>;

pub(crate) fn into_callback<F, E>(
    fetch: impl Fn(String) -> F + Send + Sync + 'static,
) -> CredentialsCallback
where
    F: Future<Output = Result<Credentials, E>> + Send + 'static,
    E: fmt::Display,
{
    Arc::new(move |address| fetch(address).map_err(|error| error.to_string()).boxed())
}

/// Why a client that takes its login from a sqlx pool opens no more connections.
#[cfg(any(feature = "mysql", all(feature = "postgres", feature = "sqlx")))]
pub(crate) const POOL_HAS_MOVED: &str = "the pool's server, database or TLS settings have changed; \
    restore them, or stop all clients before any uses the new settings, because two databases can grant the same lock";
