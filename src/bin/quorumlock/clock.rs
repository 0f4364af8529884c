//! A monotonic clock that is shared by all processes and includes time spent in system suspend.

pub(crate) use quorumlock::internal::{POLL_INTERVAL, since_origin as now};
