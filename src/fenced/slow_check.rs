//! Reports an SQL check that another transaction blocks.

use std::{panic::AssertUnwindSafe, pin::pin, time::Duration};

use futures::future::{Either, FutureExt, select};
use futures_timer::Delay;

const WARN_AFTER: Duration = Duration::from_secs(10);

/// Awaits `check`, and warns once if it is slow. `remedy` says how the database ends an idle transaction.
pub(super) async fn warn_if_slow<T>(
    resource: &str,
    remedy: &str,
    check: impl Future<Output = T>,
) -> T {
    // The caller's runtime need not have tokio's timers. This timer panics if it cannot start its thread.
    let delay = AssertUnwindSafe(Delay::new(WARN_AFTER)).catch_unwind();
    match select(pin!(check), delay).await {
        Either::Left((result, _)) => result,
        Either::Right((Err(_), check)) => check.await,
        Either::Right((Ok(()), check)) => {
            tracing::warn!(
                resource,
                "the fencing check has waited for {WARN_AFTER:?}, probably for the open transaction of an \
                 earlier holder that is paused or stuck; {remedy}"
            );
            check.await
        }
    }
}
