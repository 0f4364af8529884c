//! Applies the builder's options to etcd.

use std::sync::Arc;

use etcd_client::ConnectOptions;

use super::LockerBuilder;
use crate::{
    backend::etcd::{backend::EtcdBackend, endpoint::Endpoint},
    client::locker::Locker,
    runtime::Environment,
    types::{ConnectError, OptionsError},
};

impl LockerBuilder {
    /// Parses the URLs. `options`, if given, replaces the builder's TLS settings.
    pub(super) fn etcd_endpoints(
        &self,
        options: Option<&ConnectOptions>,
    ) -> Result<Vec<Endpoint>, ConnectError> {
        self.reject_redis_options("etcd")?;
        if self.connection.credentials.is_some() {
            return Err(OptionsError::Unsupported { name: "credentials", backend: "etcd" }.into());
        }
        if self.servers.is_empty() {
            return Err(ConnectError::NoNodes);
        }
        #[cfg(feature = "rustls")]
        let tls = self
            .connection
            .tls
            .as_ref()
            .map(crate::types::tls::TlsOptions::for_etcd)
            .transpose()?;
        let defaults = Endpoint::default_options(self.connection.timeout);
        let parse = |url: &str| {
            let endpoint = Endpoint::parse(url, options.unwrap_or(&defaults).clone())?;
            #[cfg(feature = "rustls")]
            if options.is_none() {
                return Ok(endpoint.with_tls(tls.clone())?);
            }
            Ok(endpoint)
        };
        super::scheme::urls(&self.servers).map(parse).collect()
    }

    pub(super) fn start_etcd(&self, endpoints: Vec<Endpoint>, environment: Environment) -> Locker {
        let prefix = self.key_prefix.as_deref().unwrap_or("quorumlock/").to_owned();
        let backend = EtcdBackend::start(
            endpoints,
            prefix,
            self.connection.timeout,
            self.inspect_only,
            &environment,
        );
        Locker::new(Arc::new(backend), self.defaults, self.startup(&environment), environment)
    }
}
