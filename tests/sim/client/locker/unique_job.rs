//! The guide's recipe for a unique background job.

use std::{assert_matches, error::Error, time::Duration};

use futures::future::join_all;
use quorumlock::{
    LockOptions, Locker, ResumeError,
    sim::{LinkFaults, Persistence},
    store::MemoryStore,
};
use tokio::time::sleep;

use crate::{
    fixture::{connect, new_cluster, seeded_cluster},
    support::timing::{MINUTE, SECOND},
};

include!("unique_job_recipe.rs");

/// Ends before a duplicate's default wait timeout would.
async fn export() -> Result<(), Box<dyn Error + Send + Sync>> {
    sleep(20 * SECOND).await;
    Ok(())
}

#[test]
fn documentation_contains_the_tested_recipe() {
    let docs = include_str!("../../../../src/types/ticket.md");
    assert!(docs.contains(include_str!("unique_job_recipe.rs")));
}

#[tokio::test(start_paused = true)]
async fn duplicate_message_is_skipped_while_the_job_runs() {
    let store = MemoryStore::new();
    let in_memory = async || Locker::builder().store(store.clone()).connect().await.unwrap();
    let (one, three) = (new_cluster(1), new_cluster(3));
    for (first, second) in [
        (in_memory().await, in_memory().await),
        (connect(&one).await, connect(&one).await),
        (connect(&three).await, connect(&three).await),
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
    let cluster = new_cluster(1);
    cluster.set_persistence(0, Persistence::Always);
    connect(&cluster).await.shutdown().await;
    cluster.crash(0);
    cluster.restart(0);
    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    let mut queue = Vec::new();
    enqueue(&locker, &mut queue).await.unwrap();
    assert!(work(&locker, &queue[0]).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn one_of_three_simultaneous_copies_runs() {
    for (nodes, seed) in [3, 5].into_iter().flat_map(|nodes| (0..8).map(move |seed| (nodes, seed)))
    {
        let (cluster, mut workers, mut queue) =
            (seeded_cluster(nodes, seed), Vec::new(), Vec::new());
        enqueue(&connect(&cluster).await, &mut queue).await.unwrap();
        for _ in 0..3 {
            let process = cluster.client();
            (0..nodes).for_each(|node| process.set_link(node, LinkFaults::latency(1, 5)));
            workers.push(Locker::builder().sim_client(&process).connect().await.unwrap());
        }
        let results = join_all(workers.iter().map(|worker| work(worker, &queue[0]))).await;
        let runs = results.into_iter().map(Result::unwrap).filter(|has_run| *has_run).count();
        assert_eq!(runs, 1, "{nodes} nodes, seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_of_two_copies_runs_after_a_stall() {
    let (cluster, mut queue) = (new_cluster(1), Vec::new());
    let (locker, other) = (connect(&cluster).await, connect(&cluster).await);
    enqueue(&locker, &mut queue).await.unwrap();
    cluster.freeze(0);
    let (first, second, ()) =
        tokio::join!(work(&locker, &queue[0]), work(&other, &queue[0]), async {
            sleep(3 * SECOND).await;
            cluster.thaw(0);
        });
    assert_ne!(first.unwrap(), second.unwrap());
}

#[tokio::test(start_paused = true)]
async fn worker_that_waits_in_resume_repeats_the_job() {
    let locker = connect(&new_cluster(1)).await;
    let mut queue = Vec::new();
    enqueue(&locker, &mut queue).await.unwrap();

    let waiting_worker = async {
        sleep(SECOND).await;
        let resumed = locker.resume(&queue[0].parse().unwrap()).await;
        assert_matches!(resumed, Err(ResumeError::Gone));
        locker.try_run("export:42", async |_| export().await).await.unwrap().is_some()
    };
    let (original, has_repeated) = tokio::join!(work(&locker, &queue[0]), waiting_worker);
    assert!(original.unwrap() && has_repeated);
}
