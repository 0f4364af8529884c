//! Explains the loss of a lock, for the logs of leaders and scheduled jobs.

use std::sync::Arc;

use super::Locker;
use crate::{
    backend::{interface::Lease, metrics::Reason},
    runtime::{Clock, Moment},
};

/// A lease, and the options that can end it.
pub(crate) struct Hold {
    pub(crate) lease: Arc<dyn Lease>,
    clock: Clock,
    /// The earliest time at which `max_hold` can end the lease.
    limit: Option<Moment>,
    is_renewed: bool,
}

impl Hold {
    /// `lease` must have just been acquired with the options of `locker`. It counts as
    /// [lent](crate::client::guard::LockGuard::lend) from now on.
    pub(in crate::client) fn new(locker: &Locker, lease: Arc<dyn Lease>) -> Self {
        lease.loss().set_lent(true);

        let clock = locker.clock;
        let params = locker.default_params().ok();
        let limit = params.and_then(|params| {
            // `max_hold` may count from before the grant, but not from before the validity does.
            let used = params.ttl.saturating_sub(lease.remaining());
            Some(clock.now().plus(params.max_hold?.saturating_sub(used)))
        });
        let is_renewed = params.is_none_or(|params| params.renew_every.is_some());
        Self { lease, clock, limit, is_renewed }
    }

    pub(in crate::client) fn loss_cause(&self) -> &'static str {
        let is_at_limit = self.limit.is_some_and(|limit| self.clock.now() >= limit);
        // The clock can show an expiry before the backend has signalled it.
        match self.lease.loss().reason().unwrap_or(Reason::Expired) {
            Reason::Gone => "the servers no longer have the lock",
            Reason::ShutDown => "the client was shut down",
            Reason::Expired if is_at_limit => "the lock reached max_hold",
            Reason::Expired if !self.is_renewed => "the lock expired, and renewal is disabled",
            Reason::Expired => "the lock expired before it could be renewed",
        }
    }
}
