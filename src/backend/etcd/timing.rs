//! The intervals and timeouts of requests.

use std::time::Duration;

/// The interval between retries, and between reads of the clock. Timers do not advance while the machine is suspended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for one member before also trying the next, unless all of them are slow.
pub(super) const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// How long essential requests are retried. Covers a leader election.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
