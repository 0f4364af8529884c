//! Metrics and warnings, which are the same on all backends.

pub(crate) mod metrics;
pub(crate) mod loss_log;
pub(crate) mod exit_log;
pub(crate) mod outage_log;
pub(crate) mod node_outages;
pub(super) mod max_ttl_warning;
