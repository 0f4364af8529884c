//! Reads the leader's clock with a write, which also makes later reads linearizable.
//!
//! A server answers reads from its own replica, and a deposed leader can still answer `sync`. Only a
//! transaction needs a quorum. Once it completes, the session sees all earlier writes.

use std::time::Duration;

use quorumlock::{
    FencingToken,
    store::{Result, StoreError},
};
use zookeeper_client::{Client, Error, Stat};

use crate::{error::failed, layout::ROOT};

/// ZooKeeper truncates its timestamps to this unit.
pub(crate) const RESOLUTION: Duration = Duration::from_millis(1);
/// The first epoch whose zxids are too large for fencing tokens.
pub(crate) const EPOCH_LIMIT: u64 = (FencingToken::MAX.get() >> 32) + 1;

/// The zxid of a write, and its time on the clock of the leader that ordered it.
#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    pub(crate) zxid: u64,
    pub(crate) unix_ms: u64,
}

impl Stamp {
    pub(crate) fn of(stat: &Stat) -> Self {
        let zxid = stat.mzxid.try_into().unwrap_or(u64::MAX);
        Self { zxid, unix_ms: stat.mtime.try_into().unwrap_or(0) }
    }

    /// Each leader election starts a new epoch.
    pub(crate) fn epoch(self) -> u64 {
        self.zxid >> 32
    }

    /// Returns a lower bound on the time since `earlier`. Within an epoch, both are on one clock.
    pub(crate) fn since(self, earlier: Self, max_skew: Duration) -> Duration {
        let skew = if self.epoch() == earlier.epoch() { Duration::ZERO } else { max_skew };
        let elapsed = Duration::from_millis(self.unix_ms.saturating_sub(earlier.unix_ms));
        elapsed.saturating_sub(RESOLUTION).saturating_sub(skew)
    }

    /// Fails if the zxid cannot be a fencing token.
    pub(crate) fn checked(self) -> Result<Self> {
        if self.epoch() < EPOCH_LIMIT {
            return Ok(self);
        }
        Err(StoreError::rejected(format!(
            "the ensemble is in epoch {}, but fencing tokens need an epoch below {EPOCH_LIMIT}; \
             use another ensemble",
            self.epoch()
        )))
    }
}

/// Commits a transaction, and returns a time that has passed. Returns `None` if the root is missing.
pub(crate) async fn barrier(client: &Client) -> Result<Option<Stamp>> {
    let stat = match client.set_data(ROOT, &[], None).await {
        Err(Error::NoAuth) => read_only_barrier(client).await,
        written => written,
    };
    match stat {
        Ok(stat) => Stamp::of(&stat).checked().map(Some),
        Err(Error::NoNode) => Ok(None),
        Err(error) => Err(failed("read", ROOT, error)),
    }
}

/// Needs only the READ permission, but returns the time of another client's latest barrier.
async fn read_only_barrier(client: &Client) -> std::result::Result<Stat, Error> {
    let mut transaction = client.new_multi_writer();
    transaction.add_check_version(ROOT, -1)?;
    transaction.commit().await?;
    Ok(client.get_data(ROOT).await?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_excludes_rounding_and_the_skew_between_leaders() {
        let written = Stamp { zxid: (1 << 32) + 7, unix_ms: 10_000 };
        let age = |epoch: u64, unix_ms| {
            let now = Stamp { zxid: (epoch << 32) + 9, unix_ms };
            now.since(written, Duration::from_secs(1)).as_millis()
        };
        assert_eq!([age(1, 13_000), age(2, 13_000)], [2_999, 1_999]);
        assert_eq!([age(1, 9_000), age(2, 10_500)], [0, 0]);
    }

    #[test]
    fn largest_accepted_zxid_is_the_largest_token() {
        let is_accepted = |zxid| Stamp { zxid, unix_ms: 0 }.checked().is_ok();
        assert!(is_accepted((1 << 53) - 1) && !is_accepted(1 << 53));
    }
}
