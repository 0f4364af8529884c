//! Prepares the early end of a long quarantine.

use futures::FutureExt;

use super::{
    LockerBuilder,
    scheme::{BackendKind, select_backend},
};
use crate::{
    backend::{
        admit::{AdmitError, FleetAdmission},
        redis::fleet::{admit::prepare as prepare_redis, admit_shards},
    },
    runtime::{Clock, RandomSource, is_in_runtime},
    types::{ConnectError, identity},
};

impl LockerBuilder {
    /// Checks that the Redis nodes or the SQL server can be admitted without the long TTL that they have recorded.
    ///
    /// This is the first step of `quorumlock fleet admit`, and writes nothing. A TTL is *long* if it
    /// exceeds both 10 s and this builder's [`ttl`](Self::ttl). Clients may stay connected and hold
    /// other locks. Requires the `cli` feature.
    ///
    /// # Errors
    ///
    /// Returns an error if a node stores a lock with a long TTL, no quorum is reachable, a node is
    /// unusable, no node has a marker, or the backend is another one. On PostgreSQL, the role must own the schema.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorumlock::internal::AdmitError> {
    /// use quorumlock::Locker;
    ///
    /// Locker::builder().urls("redis://a").prepare_admit().await?.apply().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn prepare_admit(mut self) -> Result<FleetAdmission, AdmitError> {
        if !is_in_runtime() {
            return Err(ConnectError::NoRuntime.into());
        }
        self.check_key_prefix().map_err(ConnectError::from)?;
        self.check_max_ttl().map_err(ConnectError::from)?;
        let ttl = self.defaults.ttl;
        let identity = identity::of_process();

        #[cfg(feature = "sim")]
        if let Some(client) = self.sim.take() {
            let nodes = client.nodes(self.connection.timeout);
            let environment = client.environment(tokio::runtime::Handle::current());
            let fleet = self.fleet(&nodes, &identity);
            return prepare_redis(nodes, fleet, ttl, environment.clock, environment.random)
                .boxed()
                .await;
        }

        match select_backend(&self.servers).map_err(ConnectError::from)? {
            BackendKind::Redis => {
                let remotes = self.remotes()?;
                if let Some(count) = self.shard_count().map_err(ConnectError::from)? {
                    let shards = self.shard_fleets(remotes, count, &identity);
                    return admit_shards::prepare(shards, ttl).boxed().await;
                }
                let nodes = super::start::into_nodes(remotes);
                let fleet = self.fleet(&nodes, &identity);
                prepare_redis(nodes, fleet, ttl, Clock::System, RandomSource::System).boxed().await
            }
            #[cfg(feature = "mysql")]
            BackendKind::Store(super::scheme::Builtin::MySql) => {
                crate::backend::store::mysql::admit::prepare(self.open_mysql()?, ttl).boxed().await
            }
            BackendKind::Store(_) => Err(AdmitError::Unsupported {
                reason: "only Redis, PostgreSQL and MySQL can be admitted",
            }),
            #[cfg(feature = "etcd")]
            BackendKind::Etcd => Err(AdmitError::Unsupported {
                reason: "etcd has no quarantine, so there is nothing to admit",
            }),
            #[cfg(feature = "postgres")]
            BackendKind::Postgres => self.prepare_postgres_admit(ttl).boxed().await,
        }
    }

    #[cfg(feature = "postgres")]
    async fn prepare_postgres_admit(
        &mut self,
        ttl: std::time::Duration,
    ) -> Result<FleetAdmission, AdmitError> {
        use crate::backend::{interface::RecordKind, postgres};

        let environment = self.environment(tokio::runtime::Handle::current())?;
        let connector = self
            .postgres_connector(self.postgres_url()?.trim(), &environment)
            .map_err(ConnectError::from)?;
        let lock_key_prefix =
            [self.prefix_or_default(), RecordKind::Lock.namespace(), ":"].concat();
        postgres::admit::prepare(connector, lock_key_prefix, ttl).await
    }
}
