//! Applies the builder's options to etcd.

use std::sync::Arc;

use etcd_client::ConnectOptions;

use super::{DEFAULT_MAX_IN_FLIGHT, LockerBuilder};
use crate::{
    backend::{
        etcd::{endpoint::Endpoint, store::EtcdBackend},
        redis::transport::endpoint::Server,
    },
    client::locker::Locker,
    runtime::spawn::Environment,
    types::{error::ConnectError, options::OptionsError},
};

impl LockerBuilder {
    /// Parses the URLs. `options`, if given, replaces the builder's TLS settings.
    pub(super) fn etcd_endpoints(
        &self,
        options: Option<&ConnectOptions>,
    ) -> Result<Vec<Endpoint>, ConnectError> {
        self.reject_redis_options()?;
        if self.servers.is_empty() {
            return Err(ConnectError::NoNodes);
        }
        #[cfg(feature = "rustls")]
        let tls: Option<etcd_client::TlsOptions> = self
            .connection
            .tls
            .as_ref()
            .map(crate::types::tls::TlsOptions::for_etcd)
            .transpose()?;
        let parse = |url: &str| {
            let endpoint: Endpoint = Endpoint::parse(url, options.cloned().unwrap_or_default())?;
            #[cfg(feature = "rustls")]
            if options.is_none() {
                return Ok(endpoint.with_tls(tls.clone())?);
            }
            Ok(endpoint)
        };
        super::scheme::urls(&self.servers).map(parse).collect()
    }

    pub(super) fn start_etcd(&self, endpoints: Vec<Endpoint>, environment: Environment) -> Locker {
        let prefix: String = self.key_prefix.as_deref().unwrap_or("quorumlock/").to_owned();
        let backend: EtcdBackend = EtcdBackend::start(
            endpoints,
            prefix,
            self.connection.timeout,
            self.inspect_only,
            &environment,
        );
        Locker::new(Arc::new(backend), self.defaults, environment)
    }

    fn reject_redis_options(&self) -> Result<(), OptionsError> {
        let options: [(&str, bool); 8] = [
            ("raw_lock_keys", self.raw_lock_keys),
            ("existing_fleet", self.existing_fleet),
            ("trust_durability", self.trust_durability),
            ("allow_eviction", self.allow_eviction),
            ("serverless", self.connection.is_serverless),
            ("credentials", self.connection.credentials.is_some()),
            ("named_nodes", self.servers.iter().any(|server| matches!(server, Server::Named(..)))),
            ("max_in_flight", self.max_in_flight != DEFAULT_MAX_IN_FLIGHT),
        ];
        match options.into_iter().find(|(_, is_set)| *is_set) {
            Some((name, _)) => Err(OptionsError::Unsupported { name, backend: "etcd" }),
            None => Ok(()),
        }
    }
}
