//! The calls of the workload that the previous release lacks. Its worker, in `tests/chaos/released`,
//! replaces this module.

use std::time::Duration;

use futures::{StreamExt, channel::mpsc, future::join};
use tokio::{sync::oneshot, time::sleep};

use crate::{FencedGuard, LeadError, Locker, Partitions};

/// Leads partitions for `duration`, and then drains them.
pub(super) async fn lead_partitions(
    locker: &Locker,
    name: &str,
    count: usize,
    duration: Duration,
    term: impl AsyncFn(&FencedGuard) + Copy,
) -> Result<(), LeadError> {
    // The workload is not `Send`, so each task lends it the guard, as it would to a blocking task.
    let (sender, terms) = mpsc::unbounded();
    let owning = async move |guard, _| {
        let (finish, finished) = oneshot::channel::<()>();
        sender.unbounded_send((guard, finish)).ok();
        finished.await
    };
    let partitions = Partitions::new(count).drain_timeout(Duration::from_secs(2));
    let lead = locker.lead_partitions_until(name, partitions, sleep(duration), owning);

    let work = terms.for_each_concurrent(None, async |(guard, finish)| {
        let is_finished =
            guard.cancellation_token().run_until_cancelled(term(&guard)).await.is_some();
        drop(guard);
        if is_finished {
            finish.send(()).ok();
        }
    });
    join(lead, work).await.0
}
