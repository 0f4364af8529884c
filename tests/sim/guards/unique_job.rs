//! The guide's recipe for a unique background job.

use std::{error::Error, time::Duration};

use quorumlock::{
    LockOptions, Locker, ResumeError,
    sim::{Persistence, SimCluster},
    store::MemoryStore,
};
use tokio::time::sleep;

use super::client;
use crate::support::timing::{MINUTE, SECOND};

include!("unique_job_recipe.rs");

/// Ends before a duplicate's default wait timeout would.
async fn export() -> Result<(), Box<dyn Error + Send + Sync>> {
    sleep(20 * SECOND).await;
    Ok(())
}

#[test]
fn guide_contains_the_tested_recipe() {
    assert!(include_str!("../../../docs/guide.md").contains(include_str!("unique_job_recipe.rs")));
}

#[tokio::test(start_paused = true)]
async fn duplicate_message_is_skipped_while_the_job_runs() {
    let store = MemoryStore::new();
    let in_memory = async || Locker::builder().store(store.clone()).connect().await.unwrap();
    let (one, three) = (SimCluster::new(1), SimCluster::new(3));
    for (first, second) in [
        (in_memory().await, in_memory().await),
        (client(&one).await, client(&one).await),
        (client(&three).await, client(&three).await),
    ] {
        let mut queue = Vec::new();
        enqueue(&first, &mut queue).await.unwrap();
        enqueue(&second, &mut queue).await.unwrap_err();
        let (original, duplicate) = tokio::join!(work(&first, &queue[0]), async {
            sleep(SECOND).await;
            work(&second, &queue[0]).await
        });
        assert!(original.unwrap() && !duplicate.unwrap());
        sleep(MINUTE).await;
        assert!(work(&second, &queue[0]).await.unwrap(), "a job whose ticket is gone still runs");
    }
}

#[tokio::test(start_paused = true)]
async fn short_lived_enqueuer_works_after_a_restart() {
    let cluster = SimCluster::new(1);
    cluster.set_persistence(0, Persistence::Always);
    client(&cluster).await.shutdown().await;
    cluster.crash(0);
    cluster.restart(0);
    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    assert!(!locker.is_ready());
    let mut queue = Vec::new();
    enqueue(&locker, &mut queue).await.unwrap();
    assert!(work(&locker, &queue[0]).await.unwrap());
}
