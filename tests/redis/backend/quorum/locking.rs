//! Locks on real servers: exclusion, what the keys look like, and a single node.

use std::{assert_matches, time::Duration};

use quorumlock::{Answer, ExtendError, Locker, NodeOutcome, NodeReports, ReleaseError};

use crate::support::{
    Fleet, Server,
    checks::key,
    client::{builder, connect},
    eventually,
    timing::LIMIT,
};

/// The builder's default.
const TTL: Duration = Duration::from_secs(10);

/// The outcomes that decided a round; the others may not have been waited for.
fn decisive(nodes: &NodeReports) -> Vec<NodeOutcome> {
    let outcomes = nodes.iter().map(|report| report.outcome.clone());
    outcomes.filter(|outcome| *outcome != NodeOutcome::Pending).collect()
}

fn is_taken(outcome: &NodeOutcome) -> bool {
    matches!(outcome, NodeOutcome::Answered(Answer::Taken { .. }))
}

const MISSING: NodeOutcome = NodeOutcome::Answered(Answer::Missing);
const DONE: NodeOutcome = NodeOutcome::Answered(Answer::Done);

#[tokio::test(flavor = "multi_thread")]
async fn key_names_the_resource_and_stores_the_owner() {
    let fleet = Fleet::start(3);
    let locker = builder().nodes(fleet.urls()).identity("pod-7");
    let locker = locker.connect().await.unwrap();
    let guard = locker.acquire("orders:42").await.unwrap();
    assert_eq!(guard.resource(), "orders:42");
    let whose = format!("{}@pod-7", guard.owner_id());
    let has_key = |server: &Server| server.keys() == ["quorumlock:lock:orders:42"];
    eventually("the key", LIMIT, || fleet.iter().all(has_key));
    for server in &fleet {
        assert_eq!(server.get(&key("orders:42")), Some(whose.clone()));
        let ttl = server.pttl(&key("orders:42"));
        assert!(ttl > 5_000 && ttl <= 10_000, "{ttl} ms");
    }
    // Logging the full owner ID would let a reader of the logs release the lock.
    let (_, secret) = whose.split_at(16);
    assert!(!format!("{guard:?} {guard:#?}").contains(&secret[..16]));
}

#[tokio::test(flavor = "multi_thread")]
async fn url_selects_the_database() {
    let server = Server::start();
    let locker =
        Locker::builder().urls(&format!("{}/3", server.url())).new_fleet().connect().await.unwrap();
    let guard = locker.acquire("a").await.unwrap();
    let keyspace = server.info("keyspace");
    assert_eq!(keyspace.keys().collect::<Vec<_>>(), ["db3"]);
    guard.release().await.unwrap();
    assert_eq!(server.info("keyspace").keys().collect::<Vec<_>>(), ["db3"], "where the marker is");
}

#[tokio::test(flavor = "multi_thread")]
async fn guard_reports_granting_nodes() {
    let fleet = Fleet::start(3);
    fleet[1].set_raw(&key("a"), "someone else", None);
    let guard = connect(&fleet).await.acquire("a").await.unwrap();
    eventually("all answers", LIMIT, || decisive(&guard.nodes()).len() == 3);
    let nodes = guard.nodes();
    assert_eq!(nodes.done(), 2);
    assert_eq!(nodes.failed(), 0);
    for (index, report) in nodes.iter().enumerate() {
        assert_eq!(report.node.as_str(), fleet[index].addr());
        assert_eq!(is_taken(&report.outcome), index == 1, "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_locks_by_the_same_rules() {
    let server = Server::start();
    let locker = builder().max_ttl(TTL * 2).urls(&server.url()).connect().await.unwrap();
    let mut guard = locker.acquire("a").await.unwrap();
    assert!(locker.try_acquire("a").await.unwrap_err().is_contended());
    guard.extend(TTL * 2).await.unwrap();
    assert!(guard.remaining() > TTL);
    guard.release().await.unwrap();
    assert!(server.keys().is_empty());
    let guard = locker.acquire("a").await.unwrap();
    server.del(&key("a"));
    let error = guard.release().await.unwrap_err();
    assert!(error.is_lost() && decisive(error.nodes()) == [MISSING], "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_that_dies_is_an_outage() {
    let server = Server::start();
    let locker = builder().urls(&server.url()).connect().await.unwrap();
    let mut guard = locker.acquire("a").await.unwrap();
    assert_eq!(decisive(&guard.nodes()), [DONE]);
    server.kill();
    let error = locker.try_acquire("b").await.unwrap_err();
    assert!(error.is_no_quorum(), "{error}");
    let inconclusive = guard.extend(TTL).await.unwrap_err();
    assert_matches!(inconclusive, ExtendError::Inconclusive { .. });
    assert!(!guard.is_lost(), "held until the end of its validity");
    let unconfirmed = guard.release().await.unwrap_err();
    assert_matches!(unconfirmed, ReleaseError::Unconfirmed { .. });
}
