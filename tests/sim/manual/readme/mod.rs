//! The README's first program, and the numbers of "How it works".

use std::error::Error;

use quorumlock::{Locker, sim::SimCluster};

use crate::{
    fixture::{left_behind, process, set_round_trip, timed},
    support::timing::MS,
};

const README: &str = include_str!("../../../../README.md");

#[test]
fn api_documentation_starts_with_the_same_program() {
    let program = README.split("```").find(|block| block.starts_with("rust")).unwrap();
    let lines =
        include_str!("../../../../src/lib.rs").lines().map_while(|line| line.strip_prefix("//!"));
    let page: Vec<_> = lines.map(|line| line.trim_prefix(' ')).collect();
    assert_eq!(page.join("\n").split("```").nth(1), Some(program));
}

#[tokio::test(start_paused = true)]
async fn first_closure_can_be_spawned() {
    let (call, _) = include_str!("call.rs").rsplit_once(".await").unwrap();
    assert!(README.contains(&format!("let result = {call}.await;")));

    let locker = Locker::open("memory://").await.unwrap();
    tokio::spawn(async move { include!("call.rs") }).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn frozen_node_delays_nothing_and_the_validity_is_as_stated() {
    let cluster = SimCluster::new(5);
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 20);
    cluster.freeze(4);

    let (guard, elapsed) = timed(locker.acquire_fenced("orders:42")).await;
    let (elapsed, validity) = (elapsed.as_millis(), guard.unwrap().remaining().as_millis());
    let sum = format!("10,000 − {elapsed} − 102 = {},{:03} ms", validity / 1_000, validity % 1_000);
    assert!(README.contains(&sum), "{sum}");
}

#[tokio::test(start_paused = true)]
async fn attempt_without_a_majority_fails_at_the_node_timeout_and_releases_everywhere() {
    let cluster = SimCluster::new(5);
    let (_, locker) = process(&cluster).await;
    (2..5).for_each(|node| cluster.freeze(node));

    let (attempt, elapsed) = timed(locker.try_acquire("orders:42")).await;
    assert!(attempt.unwrap_err().is_no_quorum());
    assert!(README.contains(&format!("fails after {} ms", elapsed.as_millis())), "{elapsed:?}");

    // The frozen nodes grant the lock late, and then receive its release, long before it would expire.
    (2..5).for_each(|node| cluster.thaw(node));
    tokio::time::sleep(MS(500)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}
