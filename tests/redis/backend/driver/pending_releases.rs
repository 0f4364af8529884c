//! Keys left on unresponsive nodes are removed when the nodes recover.
//!
//! The servers' `SET` and `DEL` counts distinguish a released key from one that expired or was
//! never set.

use std::time::Duration;

use quorumlock::{AcquireError, Locker, LockerBuilder, NodeState};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{
    Fleet, Proxy,
    checks::{all_vote, is_idle, no_keys, node, proxies, wait_until_clean},
    client::connect_all,
    eventually,
    timing::{LIMIT, MINUTE, SECOND},
};

/// The TTL exceeds [`LIMIT`], so that expiry cannot hide a missing release.
fn builder() -> LockerBuilder {
    Locker::builder().new_fleet().ttl(MINUTE).max_ttl(MINUTE).node_timeout(SECOND)
}

fn through(proxies: &[Proxy]) -> LockerBuilder {
    builder().trust_durability().nodes(proxies.iter().map(Proxy::url))
}

/// Asserts that unresponsive nodes prevented a quorum.
#[track_caller]
fn assert_no_quorum(error: &AcquireError) {
    assert!(error.is_no_quorum(), "{error}");
    assert!(error.nodes().unwrap().failed() >= 2, "{error}");
}

/// Waits until all nodes vote and asserts that no keys remain. A node only resumes voting after its
/// pending releases complete.
#[track_caller]
fn all_are_back_and_clean(locker: &Locker, fleet: &Fleet, limit: Duration) {
    eventually("all nodes to vote", limit, || all_vote(locker));
    assert!(no_keys(fleet), "a node votes before it has caught up");
    assert!(is_idle(locker), "{locker:?}");
}

// The acquires are delayed until the client has reconnected and released. The servers must have
// closed the old connections by then.
#[tokio::test(flavor = "multi_thread")]
async fn an_acquire_that_arrives_after_its_release_is_never_executed() {
    let fleet = Fleet::start(3);
    let proxies: [Proxy; 3] = proxies(&fleet);
    let locker = connect_all(through(&proxies)).await;
    proxies.iter().for_each(Proxy::hold_requests);
    assert_no_quorum(&locker.try_acquire("r").await.unwrap_err());
    assert!(proxies.iter().all(|proxy| proxy.held_bytes() > 0), "the acquires are on their way");

    proxies.iter().for_each(Proxy::orphan);
    eventually("the nodes to be seen as out", LIMIT, || {
        locker.nodes().iter().all(|node| node.state != NodeState::Voting)
    });
    proxies.iter().for_each(Proxy::pass);
    all_are_back_and_clean(&locker, &fleet, LIMIT);

    proxies.iter().for_each(Proxy::release_orphans);
    eventually("in-flight requests to arrive", LIMIT, || {
        proxies.iter().all(|proxy| proxy.orphans() == 0 && proxy.held_bytes() == 0)
    });
    // A server executes commands it has received before replying to later ones.
    for _ in 0..20 {
        assert!(no_keys(&fleet), "an acquire ran after its release");
    }
    for server in &fleet {
        assert_eq!(server.grants(), 0, "nothing was set, ever");
        // Redis 6 does not count subcommands.
        if server.is_at_least(7) {
            assert!(server.calls("client|kill") > 0, "the old connection was closed first");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn node_frozen_past_the_connection_timeout_keeps_no_key() {
    let fleet = Fleet::start(3);
    let locker = connect_all(builder().nodes(fleet.urls())).await;
    fleet[0].freeze();
    fleet[1].freeze();
    assert_no_quorum(&locker.try_acquire("r").await.unwrap_err());
    eventually("both connections to be given up", LIMIT, || {
        [0, 1].iter().all(|n| matches!(node(&locker, *n).state, NodeState::Unreachable { .. }))
    });
    fleet[0].thaw();
    fleet[1].thaw();
    all_are_back_and_clean(&locker, &fleet, LIMIT);
    for server in [&fleet[0], &fleet[1]] {
        assert_eq!(server.grants(), server.calls("del"), "every key was released");
        // Redis 6 does not count subcommands.
        if server.is_at_least(7) {
            assert!(server.calls("client|kill") > 0, "the old connection was closed first");
        }
    }
    locker.try_acquire("r").await.unwrap().release().await.unwrap();
    wait_until_clean(&locker, &fleet, LIMIT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_keeps_losing_its_connection_keeps_no_key() {
    let fleet = Fleet::start(3);
    let proxies: [Proxy; 3] = proxies(&fleet);
    let locker = connect_all(through(&proxies).node_timeout(LIMIT / 4)).await;
    let until = Instant::now() + Duration::from_millis(1_500);
    let lock = async {
        let mut locks = 0_u32;
        while locks <= 20 || Instant::now() < until {
            let guard = locker.acquire(&format!("r{}", locks % 7)).await.unwrap();
            if locks.is_multiple_of(2) {
                // The node that loses its connection may have been part of the quorum.
                assert!(!guard.release().await.is_err_and(|error| error.is_lost()));
            }
            locks = locks.saturating_add(1);
        }
    };
    let flap = async {
        loop {
            sleep(Duration::from_millis(40)).await;
            proxies[1].cut_once();
        }
    };
    tokio::select! {
        finished = timeout(LIMIT, lock) => finished.unwrap(),
        () = flap => {}
    }
    eventually("all nodes to vote", LIMIT, || all_vote(&locker));
    wait_until_clean(&locker, &fleet, LIMIT);
}
