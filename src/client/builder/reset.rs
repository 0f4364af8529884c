//! Prepares a change of the node list from two configurations.

use futures::FutureExt;

use super::{
    LockerBuilder,
    scheme::{BackendKind, select_backend},
};
use crate::{
    backend::redis::fleet::reset::{FleetReset, NodeList, ResetError},
    runtime::is_in_runtime,
    types::{ConnectError, OptionsError, identity},
};

impl LockerBuilder {
    /// Checks that the Redis nodes of `old` can be replaced with those of this builder.
    ///
    /// This is the first step of `quorumlock fleet reset`, and writes nothing. The lists may overlap
    /// or be equal. Requires the `cli` feature and the `+scan` ACL permission.
    ///
    /// # Errors
    ///
    /// Returns an error if a lock is held, a new node is unusable, or `old` does not describe the
    /// current fleet: its nodes are empty, incomplete or retired.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorumlock::internal::ResetError> {
    /// use quorumlock::Locker;
    ///
    /// let old = Locker::builder().urls("redis://a");
    /// let new = Locker::builder().urls("redis://a,redis://b,redis://c");
    /// new.prepare_reset(old).await?.apply().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn prepare_reset(self, old: Self) -> Result<FleetReset, ResetError> {
        // The old value may be the mistake that is being corrected.
        self.check_max_ttl().map_err(ConnectError::from)?;
        FleetReset::prepare(old.node_list()?, self.node_list()?).boxed().await
    }

    fn node_list(mut self) -> Result<NodeList, ConnectError> {
        if !is_in_runtime() {
            return Err(ConnectError::NoRuntime);
        }
        self.check_key_prefix()?;
        if !matches!(select_backend(&self.servers)?, BackendKind::Redis) {
            let backend = "backends other than Redis";
            return Err(OptionsError::Unsupported { name: "a fleet reset", backend }.into());
        }
        if self.shard_count()?.is_some() {
            let backend = "a sharded Cluster; move all programs to a new key_prefix instead, as in \
                           \"Changing backends\" in docs/migration.md";
            return Err(OptionsError::Unsupported { name: "a fleet reset", backend }.into());
        }

        let nodes = super::start::into_nodes(self.remotes()?);
        Ok(NodeList { fleet: self.fleet(&nodes, &identity::of_process()), nodes })
    }
}
