//! The example of `campaign`, whose replica is deposed and re-elected between its read and its write.

use quorumlock::{
    Election, Locker,
    fenced::{StaleToken, memory::Resources},
};
use tokio::time::sleep;

use crate::support::{
    manual::assert_documented,
    timing::{MINUTE, SECOND},
};

async fn compact() {
    sleep(MINUTE).await;
}

include!("rustdoc.rs");

async fn count_with_two_tokens(
    election: &Election,
    counts: &Resources<u64>,
) -> Result<(), StaleToken> {
    let count = counts.write("compactor", election.token().unwrap(), |count| *count)?;
    compact().await;
    counts.write("compactor", election.token().unwrap(), |stored| *stored = count + 1)
}

/// Returns whether the final count includes every accepted increment.
async fn loses_no_update(
    count: impl AsyncFn(&Election, &Resources<u64>) -> Result<(), StaleToken>,
) -> bool {
    let locker = Locker::open("memory://").await.unwrap();
    let counts = Resources::new();
    let election = locker.campaign("compactor").unwrap();
    election.changed(None).await.unwrap();

    let other_leader = async {
        sleep(SECOND).await;
        let holder = locker.holder("compactor").await.unwrap().unwrap();
        locker.revoke("compactor", &holder).await.unwrap();
        let guard = locker.acquire_fenced("compactor").await.unwrap();
        counts.write("compactor", guard.token(), |count| *count += 1).unwrap();
    };
    let (result, ()) = tokio::join!(count(&election, &counts), other_leader);

    assert!(election.is_leader());
    counts.get("compactor") == Some(1 + u64::from(result.is_ok()))
}

#[tokio::test(start_paused = true)]
async fn re_election_loses_an_update_unless_the_token_is_taken_once() {
    let source = include_str!("../../../../src/client/leader/campaign.rs");
    assert_documented(source, include_str!("rustdoc.rs"));
    assert!(loses_no_update(count_compaction).await);
    assert!(!loses_no_update(count_with_two_tokens).await);
}
