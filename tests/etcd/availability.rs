//! Holders keep their locks through stalls, restarts, slow replies and expired auth tokens.

use quorumlock::etcd::etcd_client::ConnectOptions;

use super::*;

/// Enables authentication and returns the credentials.
pub(super) async fn enable_auth(etcds: &Etcds) -> ConnectOptions {
    let mut root = observer(etcds).await;
    root.user_add("root", "secret", None).await.unwrap();
    root.user_grant_role("root", "root").await.unwrap();
    root.auth_enable().await.unwrap();
    ConnectOptions::new().with_user("root", "secret")
}

async fn connect_as_root(etcds: &Etcds, urls: &[String]) -> Locker {
    enable_auth(etcds).await;
    open(urls.iter().map(|url| url.replace("://", "://root:secret@"))).await.unwrap()
}

async fn wait_until_renewal_is_near(guard: &LockGuard) {
    while guard.remaining() > MS(6_900) {
        sleep(MS(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stall_costs_no_lock_and_no_login() {
    let etcds = Etcds::start(1);
    let locker = connect_as_root(&etcds, &etcds.urls()).await;
    let guards = hold(&locker, 100).await;
    wait_until_renewal_is_near(&guards[0]).await;
    etcds.freeze(0);
    sleep(MS(4_800)).await;
    etcds.thaw(0);
    wait_for_renewal(&guards).await;
    assert_eq!(etcds.calls(0, "Authenticate"), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn failover_shares_one_login_per_member() {
    let etcds = Etcds::start(3);
    let mut urls = etcds.urls();
    // A login that fails during an election is repeated, so the member that dies is a follower.
    let follower = (failures::leader(&etcds).await + 1) % 3;
    urls.rotate_left(follower);
    let locker = connect_as_root(&etcds, &urls).await;
    let guards = hold(&locker, 100).await;
    etcds.kill(follower);
    wait_for_renewal(&guards).await;
    for index in (0..3).filter(|index| *index != follower) {
        let logins = etcds.calls(index, "Authenticate");
        assert!(logins <= 1, "{logins} logins");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_replies_count_from_their_own_request() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let guards = hold(&locker, 1).await;
    proxy.delay(MS(750));
    wait_for_renewal(&guards).await;
    assert!(guards[0].remaining() < MS(7_000), "two round trips have passed: {guards:?}");
    locker.acquire("new").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_grant_counts_from_the_first_request() {
    let etcds = Etcds::start(1);
    let proxy = Proxy::start(etcds.port(0));
    let locker = open([proxy.addr(), etcds.urls().remove(0)]).await.unwrap();
    proxy.drop_replies();
    let guard = locker.acquire("r").await.unwrap();
    assert!(guard.remaining() < MS(9_000), "the retry was sent a second later: {guard:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_that_a_learner_refuses_goes_to_the_next_member() {
    let etcds = Etcds::start(1);
    let learner = mock::Mock::start(&etcds).await;
    learner.refuse("LeaseGrant", 9, "etcdserver: rpc not supported for learner");
    let locker = open([learner.url(), etcds.urls().remove(0)]).await.unwrap();
    locker.try_acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unresponsive_connection_is_replaced() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let guards = hold(&locker, 1).await;
    let before = proxy.connections();
    proxy.hold();
    support::eventually("a new connection", LIMIT, || proxy.connections() > before);
    proxy.pass();
    wait_for_renewal(&guards).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lease_that_is_due_for_renewal_is_not_reused() {
    let etcds = Etcds::start(1);
    let locker = connect(&etcds).await;
    locker.acquire("r").await.unwrap().release().await.unwrap();
    sleep(MS(3_400)).await;
    let before = etcds.calls(0, "LeaseGrant");
    locker.acquire("r").await.unwrap().release().await.unwrap();
    assert!(etcds.calls(0, "LeaseGrant") > before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn acquire_fails_if_every_lease_expires_before_the_reply() {
    let etcds = Etcds::start(1);
    let proxy = Proxy::start(etcds.port(0));
    let locker = open(vec![proxy.addr(); 3]).await.unwrap();
    proxy.delay(MS(900));
    let locker = locker.with_options(ttl(3_000));
    let acquire = locker.try_acquire("r");
    assert!(tokio::time::timeout(LIMIT, acquire).await.unwrap().unwrap_err().is_retryable());
}
