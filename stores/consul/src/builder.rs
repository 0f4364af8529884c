//! Configures a store and its HTTP client.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use quorumlock::store::{Locality, Result, StoreError};
use reqwest::{Client, ClientBuilder, Url, header::HeaderValue, redirect::Policy};

use crate::{
    api::{Api, causes},
    layout::Layout,
    store::ConsulStore,
};

/// The settings of a [`ConsulStore`].
#[derive(Clone)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct ConsulStoreBuilder {
    address: String,
    token: Option<String>,
    folder: String,
    shared: BTreeMap<String, String>,
    clock_skew: Duration,
    http: Http,
}

#[derive(Clone)]
enum Http {
    Private(Arc<dyn Fn(ClientBuilder) -> ClientBuilder + Send + Sync>),
    Shared(Client),
}

impl ConsulStore {
    /// Returns a builder for the Consul agent at `address`, such as `http://127.0.0.1:8500`.
    pub fn builder(address: impl Into<String>) -> ConsulStoreBuilder {
        ConsulStoreBuilder {
            address: address.into(),
            token: None,
            folder: "quorumlock".to_owned(),
            shared: BTreeMap::new(),
            clock_skew: Duration::from_secs(2),
            http: Http::Private(Arc::new(|builder| builder)),
        }
    }
}

impl ConsulStoreBuilder {
    /// Sets the secret ID of an ACL token. By default, the agent's default token applies.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sets the folder of the store's keys, which all clients must agree on. Defaults to `quorumlock`.
    pub fn folder(mut self, folder: impl Into<String>) -> Self {
        self.folder = folder.into();
        self
    }

    /// Makes the lock `name` the same lock as that of `consul lock <prefix>`.
    ///
    /// The lock is stored at `<prefix>/.lock`, regardless of the folder and the client's key prefix.
    /// Every quorumlock client that uses this lock needs the same setting. A shared lock cannot be
    /// detached.
    pub fn share_lock(mut self, name: impl Into<String>, prefix: impl Into<String>) -> Self {
        self.shared.insert(name.into(), prefix.into());
        self
    }

    /// Sets the most by which the clocks of two clients differ. Defaults to 2 s.
    ///
    /// Job records and abandoned locks expire this much later. If clocks differ by more, a job
    /// record can expire early, so that its job runs again.
    pub fn max_clock_skew(mut self, skew: Duration) -> Self {
        self.clock_skew = skew;
        self
    }

    /// Adjusts the store's own HTTP client, for example to add a root or client certificate.
    ///
    /// By default, it uses no proxy and follows no redirect. This replaces
    /// [`http_client`](Self::http_client).
    pub fn configure_http(
        mut self,
        configure: impl Fn(ClientBuilder) -> ClientBuilder + Send + Sync + 'static,
    ) -> Self {
        self.http = Http::Private(Arc::new(configure));
        self
    }

    /// Uses the application's HTTP client, which must not retry `PUT` requests.
    ///
    /// The store is then called on the application's runtime, so a task that blocks this runtime
    /// delays renewals. This replaces [`configure_http`](Self::configure_http).
    pub fn http_client(mut self, client: Client) -> Self {
        self.http = Http::Shared(client);
        self
    }

    /// Creates the store without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Rejected`] if the address, the token, a path or the HTTP
    /// configuration is invalid.
    pub fn build(self) -> Result<ConsulStore> {
        let address = parse_address(&self.address)?;
        let authorization = self.token.as_deref().map(bearer).transpose()?;
        let mut layout =
            Layout { folder: check_path(&self.folder)?.to_owned(), shared: self.shared };
        for path in layout.shared.values_mut() {
            *path = format!("{}/.lock", check_path(path)?);
        }
        let (client, locality) = match self.http {
            Http::Shared(client) => (client, Locality::Shared),
            Http::Private(configure) => {
                let client = configure(client_builder(&address)?).build().map_err(|error| {
                    StoreError::rejected(format!("invalid HTTP settings: {}", causes(&error)))
                })?;
                (client, Locality::Private)
            }
        };
        let api = Api { client, address, authorization };
        Ok(ConsulStore::new(api, layout, self.clock_skew, locality))
    }
}

impl fmt::Debug for ConsulStoreBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An invalid address can contain credentials.
        f.debug_struct("ConsulStoreBuilder")
            .field("address", &parse_address(&self.address).ok().map(String::from))
            .field("folder", &self.folder)
            .field("shared", &self.shared)
            .field("max_clock_skew", &self.clock_skew)
            .finish_non_exhaustive()
    }
}

fn parse_address(address: &str) -> Result<Url> {
    let url = Url::parse(address).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or_else(|| {
        StoreError::rejected("the Consul address must be a URL such as http://127.0.0.1:8500")
    })?;
    if url.authority().contains('@') || url.query().is_some() || url.fragment().is_some() {
        return Err(StoreError::rejected(
            "the Consul address must not have credentials or a query; pass an ACL token to `token`",
        ));
    }
    Ok(url)
}

fn bearer(token: &str) -> Result<HeaderValue> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|_| StoreError::rejected("the ACL token contains a control character"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Removes the outer slashes, as `consul lock` does.
fn check_path(path: &str) -> Result<&str> {
    let trimmed = path.trim_matches('/');
    let is_normal = trimmed.split('/').all(|segment| !matches!(segment, "" | "." | ".."));
    if is_normal && !path.contains(char::is_control) {
        return Ok(trimmed);
    }
    Err(StoreError::rejected(format!(
        "the Consul path {path:?} has a control character, or an empty, `.` or `..` segment"
    )))
}

fn client_builder(address: &Url) -> Result<ClientBuilder> {
    let is_https = address.scheme() == "https";
    if is_https && !cfg!(feature = "rustls") {
        return Err(StoreError::rejected(
            "HTTPS needs the `rustls` feature of quorumlock-consul, or a client from `http_client`",
        ));
    }
    // Idle connections count towards the agent's limit too.
    let builder = Client::builder().pool_idle_timeout(Duration::from_secs(15));
    #[cfg(feature = "rustls")]
    let builder = {
        // reqwest needs a default provider. This fails if the application has installed one.
        #[allow(deprecated, reason = "quorumlock uses ring, which needs only a C compiler")]
        rustls::crypto::ring::default_provider().install_default().ok();
        // Plain HTTP must work on a host without root certificates.
        if is_https { builder } else { builder.tls_certs_only([]) }
    };
    Ok(builder.no_proxy().redirect(Policy::none()))
}
