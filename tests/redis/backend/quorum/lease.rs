//! Renewal and loss of held locks on real servers.

use std::time::Duration;

use quorumlock::{LockGuard, Locker, LockerBuilder};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{
    Fleet, Server,
    checks::{key, wait_until_clean},
    client::connect_with,
    eventually,
    timing::{HALF_TTL, LIMIT, SECOND},
};

/// Deadline tolerance for a busy machine.
const SLACK: Duration = Duration::from_millis(1_500);
/// Short enough to wait for expiry. Locks are renewed every third of the TTL.
const TTL: Duration = Duration::from_millis(4_500);
const RENEW_EVERY: Duration = Duration::from_millis(1_500);

fn builder() -> LockerBuilder {
    Locker::builder().new_fleet().ttl(TTL).node_timeout(SECOND)
}

/// How often a node renewed a key that was ours.
fn renewals(server: &Server) -> u64 {
    server.calls("pexpire")
}

/// Asserts that every loss notification API reports the loss.
async fn assert_lost(guard: &LockGuard) {
    timeout(LIMIT, guard.lost()).await.expect("lost resolves");
    timeout(LIMIT, guard.lost_token().cancelled()).await.expect("the token is cancelled");
    timeout(LIMIT, guard.at_risk()).await.expect("the risk is over");
    assert!(guard.is_lost() && guard.remaining().is_zero());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn hundreds_of_locks_are_held_over_one_connection_per_node() {
    let fleet = Fleet::start(3);
    let locker = connect_with(&fleet, builder()).await;
    let mut guards = Vec::new();
    for lock in 0..500 {
        guards.push(locker.acquire(&format!("r{lock}")).await.unwrap());
    }
    let before: Vec<u64> = fleet.iter().map(renewals).collect();
    let end = Instant::now() + TTL * 3;
    while Instant::now() < end {
        let lost = guards.iter().filter(|guard| guard.is_lost()).count();
        assert_eq!(lost, 0, "lost while {:?}", locker.nodes());
        assert!(fleet.iter().all(|server| server.clients() == 1));
        sleep(Duration::from_millis(50)).await;
    }
    assert!(guards.iter().all(|guard| !guard.lost_token().is_cancelled()));
    for (server, before) in fleet.iter().zip(before) {
        let renewals = renewals(server) - before;
        assert!((500 * 7..=500 * 12).contains(&renewals), "{renewals} of 500 locks in 9 thirds");
    }
    drop(guards);
    wait_until_clean(&locker, &fleet, HALF_TTL);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn with_a_majority_frozen_the_lock_is_lost_at_its_own_deadline_and_not_before() {
    let fleet = Fleet::start(3);
    let locker = connect_with(&fleet, builder()).await;
    let guard = locker.acquire("r").await.unwrap();
    eventually("all nodes", LIMIT, || fleet.iter().all(|server| server.exists(&key("r"))));
    fleet[0].freeze();
    fleet[1].freeze();
    let (started, left) = (Instant::now(), guard.remaining());
    assert!(left + RENEW_EVERY + SLACK > TTL, "{left:?}");
    let risk = guard.at_risk().await;
    assert!(risk > Duration::ZERO && !guard.is_lost(), "reported earlier");
    assert_lost(&guard).await;
    let took = started.elapsed();
    assert!(took + Duration::from_millis(1) >= left, "{took:?} of {left:?}");
    assert!(took < left + RENEW_EVERY + SLACK, "{took:?} of {left:?}");
    // The keys still exist, so the holder is notified before another client can acquire.
    fleet[0].thaw();
    fleet[1].thaw();
    wait_until_clean(&locker, &fleet, HALF_TTL);
}
