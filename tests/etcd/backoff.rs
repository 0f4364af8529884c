//! Failing requests share one growing pause, which delays neither first requests nor holders.

use quorumlock::NodeState;
use tokio::{task::JoinSet, time::timeout};

use super::{mock::Mock, *};
use crate::support::{eventually, timing::assert_meets_deadline};

const UNAVAILABLE: i32 = 14;
const DENIED: i32 = 7;
/// More than the lease grants that a client sends at once.
const CALLS: u32 = 40;

async fn connect_by_mock(etcds: &Etcds) -> (Locker, Mock) {
    let mock = Mock::start(etcds).await;
    let locker = open([mock.url()]).await.unwrap();
    (locker.with_options(ttl(60_000).wait_timeout(MS(300_000))), mock)
}

fn spawn_waiters(locker: &Locker) -> JoinSet<LockGuard> {
    let acquire = |index: u32| {
        let locker = locker.clone();
        async move { locker.acquire(&format!("held-{index}")).await.unwrap() }
    };
    (0..CALLS).map(acquire).collect()
}

/// Checks that the retries of all calls together are at least 100 ms apart. The end of a stall counts as a recovery.
async fn assert_retries_take_turns(mock: &Mock, method: &str) {
    assert_meets_deadline(async || {
        let (started, before) = (Instant::now(), mock.calls(method));
        sleep(MS(1_000)).await;
        let retries = (mock.calls(method) - before).saturating_sub(CALLS + 2);
        let is_paced = MS(100) * retries <= started.elapsed();
        is_paced.then_some(()).ok_or(format!("{retries} retries of {method}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_acquisitions_and_releases_take_turns() {
    let etcds = Etcds::start(1);
    let (locker, mock) = connect_by_mock(&etcds).await;
    mock.refuse("LeaseGrant", UNAVAILABLE, "no leader");
    let waiters = spawn_waiters(&locker);
    assert_retries_take_turns(&mock, "LeaseGrant").await;
    let error = locker.try_acquire("r").await.unwrap_err();
    assert!(error.to_string().contains("no leader"), "{error}");
    mock.pass("LeaseGrant");
    let guards = timeout(LIMIT, waiters.join_all()).await.unwrap();

    mock.refuse("LeaseRevoke", UNAVAILABLE, "no leader");
    drop(guards);
    assert_retries_take_turns(&mock, "LeaseRevoke").await;
    mock.pass("LeaseRevoke");
    wait_for_keys(&mut observer(&etcds).await, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_acquisitions_wait_and_take_turns() {
    let etcds = Etcds::start(1);
    let (locker, mock) = connect_by_mock(&etcds).await;
    mock.refuse("Txn", DENIED, "permission denied");
    let waiters = spawn_waiters(&locker);
    assert_retries_take_turns(&mock, "Txn").await;
    let hasty = locker.with_options(LockOptions::new().wait_timeout(MS(300)));
    let error = hasty.acquire("r").await.unwrap_err();
    assert!(error.to_string().contains("permission denied"), "{error}");
    mock.pass("Txn");
    timeout(LIMIT, waiters.join_all()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn failing_renewals_of_waiters_take_turns() {
    let etcds = Etcds::start(1);
    let _guards = hold(&connect(&etcds).await, CALLS.try_into().unwrap()).await;
    let (locker, mock) = connect_by_mock(&etcds).await;
    mock.refuse("LeaseKeepAlive", DENIED, "permission denied");
    let _waiters = spawn_waiters(&locker.with_options(ttl(8_000)));
    eventually("the first renewals", LIMIT, || mock.calls("LeaseKeepAlive") > 0);
    assert_retries_take_turns(&mock, "LeaseKeepAlive").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn refused_grants_do_not_starve_a_release_that_failed_once() {
    const NO_SPACE: i32 = 8;
    let etcds = Etcds::start(1);
    let (locker, mock) = connect_by_mock(&etcds).await;
    let guard = locker.acquire("r").await.unwrap();
    mock.refuse("LeaseGrant", NO_SPACE, "etcdserver: mvcc: database space exceeded");
    let _waiters = spawn_waiters(&locker);
    eventually("long pauses", LIMIT, || mock.calls("LeaseGrant") >= CALLS + 18);

    mock.refuse("LeaseRevoke", UNAVAILABLE, "no leader");
    let before = mock.calls("LeaseRevoke");
    drop(guard);
    eventually("the failure", LIMIT, || mock.calls("LeaseRevoke") > before);
    mock.pass("LeaseRevoke");
    wait_for_keys(&mut observer(&etcds).await, 0).await;
}

/// Checks that all calls repeat `method` within a second, in which only ten of them would get a turn.
async fn all_continue(mock: &Mock, method: &str, before: u32) -> Result<(), String> {
    sleep(MS(1_000)).await;
    let retries = mock.calls(method) - before;
    (retries >= CALLS).then_some(()).ok_or(format!("{retries} retries of {method}"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn renewal_of_one_waiter_ends_the_pause_of_all() {
    assert_meets_deadline(async || {
        let etcds = Etcds::start(1);
        let _guards = hold(&connect(&etcds).await, CALLS.try_into().unwrap()).await;
        let (locker, mock) = connect_by_mock(&etcds).await;
        mock.refuse("LeaseKeepAlive", DENIED, "permission denied");
        let _waiters = spawn_waiters(&locker.with_options(ttl(6_000)));
        eventually("the first renewals", LIMIT, || mock.calls("LeaseKeepAlive") >= CALLS + 5);
        let before = mock.calls("LeaseKeepAlive");
        mock.pass("LeaseKeepAlive");
        all_continue(&mock, "LeaseKeepAlive", before).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn late_reply_to_a_probe_ends_the_pause() {
    assert_meets_deadline(async || {
        let etcds = Etcds::start(1);
        let (locker, mock) = connect_by_mock(&etcds).await;
        mock.refuse("LeaseGrant", UNAVAILABLE, "no leader");
        let _waiters = spawn_waiters(&locker);
        eventually("the first attempts", LIMIT, || mock.calls("LeaseGrant") >= CALLS + 5);
        mock.delay("Range", MS(1_500));
        // A failure triggers the next probe.
        locker.try_acquire("r").await.unwrap_err();
        eventually("the overdue probe", LIMIT, || !locker.is_ready());
        let before = mock.calls("LeaseGrant");
        mock.pass("Range");
        eventually("the reply", LIMIT, || locker.is_ready());
        all_continue(&mock, "LeaseGrant", before).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn denied_client_is_not_ready_until_it_may_write() {
    let etcds = Etcds::start(1);
    let (locker, mock) = connect_by_mock(&etcds).await;
    mock.refuse("Txn", DENIED, "permission denied");
    locker.try_acquire("r").await.unwrap_err();
    eventually("the refusal", LIMIT, || {
        matches!(locker.nodes()[0].state, NodeState::Refused { .. })
    });
    assert!(!locker.is_ready());
    mock.pass("Txn");
    eventually("the recovery", LIMIT, || locker.is_ready());

    // The probes are reads again.
    let reads = mock.calls("Range");
    mock.refuse("LeaseGrant", UNAVAILABLE, "no leader");
    locker.try_acquire("r").await.unwrap_err();
    eventually("a read", LIMIT, || mock.calls("Range") > reads);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn long_outage_slows_probes_but_not_holders() {
    let etcds = Etcds::start(1);
    let (locker, mock) = connect_by_mock(&etcds).await;
    let mut guard = locker.acquire("r").await.unwrap();
    for method in ["Range", "LeaseGrant", "LeaseKeepAlive"] {
        mock.refuse(method, UNAVAILABLE, "no leader");
    }
    let waiters = spawn_waiters(&locker);
    eventually("the outage", LIMIT, || {
        matches!(locker.nodes()[0].state, NodeState::Unreachable { .. })
    });
    let outage = async {
        let mut probes = 0;
        while probes != mock.calls("Range") {
            probes = mock.calls("Range");
            sleep(MS(700)).await;
        }
        assert_meets_deadline(async || {
            let before = mock.calls("LeaseKeepAlive");
            guard.extend(MS(60_000)).await.unwrap_err();
            let retries = mock.calls("LeaseKeepAlive") - before;
            (retries > 8).then_some(()).ok_or(format!("{retries} retries of the extension"))
        })
        .await;
    };
    timeout(LIMIT, outage).await.unwrap();
    for method in ["Range", "LeaseGrant", "LeaseKeepAlive"] {
        mock.pass(method);
    }
    timeout(LIMIT, waiters.join_all()).await.unwrap();
}
