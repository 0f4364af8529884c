//! Reads one key from several nodes, under the client's throttle.

use std::time::Duration;

use futures::{FutureExt, stream::FuturesUnordered};

use super::Quorum;
use crate::{
    backend::{
        limits::throttle::{Cost, Kind},
        redis::driver::Reading,
    },
    runtime::due_after,
    types::{AcquireError, Key},
};

/// How long a read waits behind the client's other requests.
const MAX_QUEUE_TIME: Duration = Duration::from_secs(5);
/// The timeout of a read while replies are late. It is also the longest of an attempt.
pub(crate) const LONGEST_READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Quorum {
    /// Sends a read to each of the `nodes`, and returns their indices and replies as they arrive.
    /// `limit` counts from the sending. Fails if the client is overloaded.
    pub(crate) async fn read<N: IntoIterator<Item = usize>>(
        &self,
        kind: Kind,
        key: &Key,
        nodes: N,
        limit: Duration,
    ) -> Result<FuturesUnordered<impl Future<Output = (usize, Reading)> + use<N>>, AcquireError>
    {
        let called = self.clock.now();
        let cost = Cost::read(key.as_str().len());
        let end = due_after(MAX_QUEUE_TIME);
        let slot = self.throttle.admit(kind, key, cost, Duration::ZERO, end).await;
        let slot = slot.ok_or_else(|| self.overloaded(key, called))?;
        let limit = slot.timeout(limit, LONGEST_READ_TIMEOUT);

        let reads = FuturesUnordered::new();
        for index in nodes {
            let Some(driver) = self.drivers.get(index) else { continue };
            let read = driver.read(key.clone(), limit, Some(slot.share(index)));
            reads.push(read.map(move |reading| (index, reading)));
        }
        Ok(reads)
    }
}
