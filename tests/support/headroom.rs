//! Checks the limit on held locks against a real server with a delayed link.

use futures::{StreamExt, stream::FuturesUnordered};
use quorumlock::{AcquireError, LockOptions, Locker};
use tokio::time::timeout;

use super::timing::{MINUTE, MS, SECS};

/// Starts `count` acquisitions at once, of which one must be refused after it has queued.
pub async fn assert_burst_is_cut_short(locker: &Locker, count: usize) {
    let locker = locker.with_options(LockOptions::new().ttl(SECS(2)).renew_every(MS(100)));

    // On a busy machine, a burst can time out or lose its locks before it reaches the limit.
    let repeat = async {
        for round in 0..u32::MAX {
            if let Some(refusal) = first_refusal(&locker, round, count).await {
                return refusal;
            }
        }
        unreachable!("the timeout comes first");
    };
    let refusal = timeout(MINUTE, repeat).await.expect("a refusal");
    assert!(refusal.is_no_quorum() && refusal.is_retryable(), "{refusal}");
}

async fn first_refusal(locker: &Locker, round: u32, count: usize) -> Option<AcquireError> {
    let take = async |index| locker.try_acquire(&format!("{round}-{index}")).await;
    let mut burst: FuturesUnordered<_> = (0..count).map(take).collect();
    let mut guards = Vec::new();
    while let Some(result) = burst.next().await {
        match result {
            Ok(guard) => guards.push(guard),
            // Without a grant, the cause would be the locks of the previous round.
            Err(error) if !guards.is_empty() && error.to_string().contains("renewing") => {
                return Some(error);
            }
            Err(_) => {}
        }
    }
    None
}
