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
    /// Returns an endpoint for each URL. Fails if the builder has an option that etcd does not support.
    ///
    /// The endpoints use `options` if given, and otherwise the builder's connect timeout and TLS
    /// settings. Those TLS settings are validated in either case.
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
        let tls = self.connection.tls.clone().map(crate::backend::etcd::tls::load).transpose()?;
        let defaults = Endpoint::default_options(self.connection.timeout);

        let mut endpoints = Vec::new();
        for url in super::scheme::urls(&self.servers) {
            let endpoint = Endpoint::parse(url, options.unwrap_or(&defaults).clone())?;
            #[cfg(feature = "rustls")]
            let endpoint =
                if options.is_none() { endpoint.with_tls(tls.clone())? } else { endpoint };
            endpoints.push(endpoint);
        }
        Ok(endpoints)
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
