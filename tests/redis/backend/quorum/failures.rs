//! Error reporting and recovery when nodes are down or frozen.

use std::{assert_matches, time::Duration};

use quorumlock::{
    AcquireError, ExtendError, FailedAttempt, LockOptions, Locker, LockerBuilder, NodeFailure,
    NodeOutcome, NodeState, ReleaseError,
};
use tokio::time::Instant;

use crate::support::{
    Fleet, Proxy, Server,
    checks::{all_vote, indices, is_failure, key, no_keys, node, proxies, wait_until_clean},
    client::connect_all,
    eventually,
    timing::{HALF_TTL, LIMIT, SECOND},
};

fn builder(fleet: &Fleet) -> LockerBuilder {
    Locker::builder().new_fleet().nodes(fleet.urls()).node_timeout(SECOND)
}

#[track_caller]
fn no_quorum(error: &AcquireError) -> &FailedAttempt {
    let AcquireError::NoQuorum(attempt) = error else { panic!("not an outage: {error}") };
    attempt
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_are_down_do_not_lower_the_quorum() {
    let fleet = Fleet::start(5);
    let locker = connect_all(builder(&fleet)).await;
    fleet[0].kill();
    fleet[1].kill();
    let mut guard = locker.try_acquire("r").await.unwrap();
    guard.extend(Duration::from_secs(10)).await.unwrap();

    fleet[2].kill();
    let before = guard.remaining();
    let error = guard.extend(Duration::from_secs(10)).await.unwrap_err();
    let ExtendError::Inconclusive { remaining, nodes } = error else {
        panic!("two of five decided: {error}");
    };
    assert_eq!(indices(&nodes, is_failure), [0, 1, 2]);
    assert!(!remaining.is_zero());
    assert!(!guard.remaining().is_zero() && guard.remaining() <= before);

    let error = locker.try_acquire("another").await.unwrap_err();
    let attempt = no_quorum(&error);
    assert_eq!((attempt.quorum, indices(&attempt.nodes, is_failure)), (3, vec![0, 1, 2]));
    assert!([0, 1, 2].iter().all(|n| error.to_string().contains(&fleet[*n].addr())), "{error}");
    let error = guard.release().await.unwrap_err();
    assert_matches!(error, ReleaseError::Unconfirmed { .. }, "{error}");
    eventually("n3 and n4 to have no key", HALF_TTL, || no_keys(&fleet));
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_backs_off_and_times_out_when_all_nodes_are_down() {
    let fleet = Fleet::start(3);
    let proxies: [Proxy; 3] = proxies(&fleet);
    let locker = Locker::builder()
        .nodes(proxies.iter().map(Proxy::url))
        .new_fleet()
        .connect()
        .await
        .unwrap();
    proxies.iter().for_each(Proxy::cut);
    fleet.iter().for_each(Server::kill);
    let connections = || proxies.iter().map(Proxy::connections).sum::<u64>();
    let before = connections();

    let wait = Duration::from_secs(2);
    let started = Instant::now();
    let options = LockOptions::new().wait_timeout(wait);
    let error = locker.with_options(options).acquire("r").await.unwrap_err();
    let took = started.elapsed();
    assert!(took >= wait && took < LIMIT, "{took:?}");
    let attempt = no_quorum(&error);
    assert!(attempt.nodes.failed() >= 2, "{error}");
    assert!(attempt.attempts > 1 && attempt.attempts < 200, "{} attempts", attempt.attempts);
    let connects = connections().saturating_sub(before);
    assert!((3..200).contains(&connects), "{connects} connects");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_node_costs_its_timeout_once_and_votes_again_when_it_is_back() {
    let fleet = Fleet::start(3);
    let locker = connect_all(builder(&fleet)).await;
    fleet[0].freeze();
    fleet[1].freeze();
    let started = Instant::now();
    let error = locker.try_acquire("a").await.unwrap_err();
    assert!(started.elapsed() >= SECOND, "{:?}: {error}", started.elapsed());
    let seen = || [0, 1].iter().all(|n| node(&locker, *n).state == NodeState::Unresponsive);
    eventually("both to be seen as frozen", HALF_TTL, seen);

    let started = Instant::now();
    let error = locker.try_acquire("b").await.unwrap_err();
    let took = started.elapsed();
    assert!(took < SECOND, "waited for the node timeout again: {error}");
    let is_unresponsive =
        |outcome: &NodeOutcome| *outcome == NodeOutcome::Failed(NodeFailure::Unresponsive);
    assert_eq!(indices(&no_quorum(&error).nodes, is_unresponsive), [0, 1]);

    // A node only catches up on the releases that its driver has already received.
    let are_pending = || [0, 1].iter().all(|n| node(&locker, *n).owed_releases == 1);
    eventually("the releases to be pending", HALF_TTL, are_pending);
    fleet[0].thaw();
    fleet[1].thaw();
    eventually("both to vote again", HALF_TTL, || all_vote(&locker));
    let keys = [fleet[0].keys(), fleet[1].keys()].concat();
    assert!(keys.is_empty(), "a node that votes has caught up: {keys:?}");
    locker.try_acquire("b").await.unwrap().release().await.unwrap();
    wait_until_clean(&locker, &fleet, HALF_TTL);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_is_down_at_the_start_is_picked_up_when_it_comes() {
    let fleet = Fleet::start(3);
    fleet[2].kill();
    // The late node misses the bootstrap, so it is quarantined for the maximum TTL.
    let ttl = Duration::from_secs(4);
    let called = Instant::now();
    let builder =
        builder(&fleet).ttl(ttl).max_ttl(ttl).connect_timeout(2 * LIMIT).wait_timeout(LIMIT);
    let locker = builder.connect().await.unwrap();
    assert!(called.elapsed() < LIMIT, "waited for the node that is down");
    assert_matches!(node(&locker, 2).state, NodeState::Unreachable { .. });
    locker.acquire("r").await.unwrap().release().await.unwrap();

    fleet[2].restart();
    eventually("n2 to vote", LIMIT, || all_vote(&locker));
    let guard = locker.try_acquire("r").await.unwrap();
    eventually("n2 to hold it, too", HALF_TTL, || fleet[2].exists(&key("r")));
    guard.release().await.unwrap();
    wait_until_clean(&locker, &fleet, HALF_TTL);
}
