//! A keep-alive counts only for the TTL in its reply, and only after a read of the key in the same Raft term.

use std::assert_matches;

use quorumlock::ExtendError;
use tokio::time::timeout;

use super::{mock::Mock, *};

/// A lock that cannot expire during a test, so that only a renewal can detect its loss.
fn renewed_often() -> LockOptions {
    ttl(60_000).renew_every(MS(200))
}

/// Connects through a mock, and returns the current Raft term.
async fn connect_by_mock(etcds: &Etcds) -> (Locker, Mock, u8) {
    let mock = Mock::start(etcds).await;
    let term = observer(etcds).await.status().await.unwrap().raft_term();
    (open([mock.url()]).await.unwrap(), mock, term.try_into().unwrap())
}

/// Checks that the validity never grows, until the lock is lost.
async fn expires_without_renewal(guard: &LockGuard) {
    let mut least = guard.remaining();
    while !guard.is_lost() {
        sleep(MS(10)).await;
        let remaining = guard.remaining();
        assert!(remaining <= least, "an unconfirmed renewal was counted: {guard:?}");
        least = remaining;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_from_a_deposed_leader_does_not_count() {
    let etcds = Etcds::start(1);
    let (locker, mock, term) = connect_by_mock(&etcds).await;
    mock.fake_keep_alives(term - 1, 6);
    let mut guard = locker.with_options(ttl(6_000)).acquire("r").await.unwrap();
    let granted = guard.remaining();
    guard.extend(MS(6_000)).await.unwrap_err();
    assert!(guard.remaining() <= granted, "{guard:?}");
    expires_without_renewal(&guard).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_from_a_member_without_a_quorum_does_not_count() {
    let etcds = Etcds::start(3);
    let (locker, mock, term) = connect_by_mock(&etcds).await;
    let guard = locker.with_options(ttl(6_000)).acquire("r").await.unwrap();
    mock.fake_keep_alives(term, 6);
    etcds.kill(1);
    etcds.kill(2);
    timeout(LIMIT, guard.lost()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_survives_a_change_of_term() {
    let etcds = Etcds::start(1);
    let (locker, mock, term) = connect_by_mock(&etcds).await;
    mock.fake_keep_alives(term - 1, 60);
    let guard = locker.with_options(renewed_often()).acquire("r").await.unwrap();
    timeout(LIMIT, guard.at_risk()).await.unwrap();
    mock.pass("LeaseKeepAlive");
    wait_for_renewal(&[guard]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_detects_a_deleted_key_and_keeps_other_locks() {
    let etcds = Etcds::start(1);
    let locker = connect(&etcds).await;
    let mut guards = Vec::new();
    for name in 0..20 {
        guards.push(locker.with_options(renewed_often()).acquire(&name.to_string()).await.unwrap());
    }
    delete_key(&mut observer(&etcds).await).await;
    timeout(LIMIT, guards[0].lost()).await.unwrap();
    wait_for_renewal(&guards[1..]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_detects_a_restore_that_keeps_its_reused_lease() {
    let etcds = Etcds::with_args(1, &[]);
    let locker = connect(&etcds).await;
    locker.with_options(renewed_often()).acquire("earlier").await.unwrap().release().await.unwrap();
    let backup = etcds.back_up();
    let guard = locker.with_options(renewed_often()).acquire("r").await.unwrap();
    etcds.restore(&backup);
    timeout(LIMIT, guard.lost()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_counts_for_the_ttl_in_its_reply() {
    let etcds = Etcds::start(1);
    let (locker, mock, term) = connect_by_mock(&etcds).await;
    mock.fake_keep_alives(term, 1);
    let mut guard = locker.with_options(renewed_often()).acquire("r").await.unwrap();
    let granted = guard.remaining();
    let error = guard.extend(MS(60_000)).await.unwrap_err();
    assert_matches!(error, ExtendError::Inconclusive { .. }, "{error}");
    timeout(LIMIT, guard.at_risk()).await.unwrap();
    assert!(guard.remaining() <= granted, "{guard:?}");

    // One second less than a full TTL eventually exceeds the remaining validity.
    mock.fake_keep_alives(term, 59);
    wait_for_renewal(std::slice::from_ref(&guard)).await;
    assert!(guard.remaining() < MS(58_500), "{guard:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_counts_for_the_ttl_in_its_reply() {
    let etcds = Etcds::start(1);
    let (locker, mock, _) = connect_by_mock(&etcds).await;
    mock.shorten_grants(50);
    let guard = locker.with_options(ttl(60_000)).acquire("r").await.unwrap();
    assert!(guard.remaining() < MS(50_000), "{guard:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn concurrent_renewals_share_their_reads() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let guards = hold(&locker, 200).await;
    proxy.delay(MS(200));
    let calls = || ["LeaseKeepAlive", "Txn"].map(|method| etcds.calls(0, method));
    let before = calls();
    wait_for_renewal(&guards).await;
    let after = calls();
    let (keep_alives, reads) = (after[0] - before[0], after[1] - before[1]);
    assert!(reads * 2 < keep_alives, "{reads} reads for {keep_alives} keep-alives");
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_fit_into_a_small_transaction_limit() {
    let etcds = Etcds::with_args(1, &["--unsafe-no-fsync", "--max-txn-ops", "4"]);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let names: Vec<_> = (0..200).map(|index| index.to_string()).collect();
    let acquire = async |name| locker.with_options(ttl(60_000)).acquire(name).await.unwrap();
    let mut guards = futures::future::join_all(names.iter().map(String::as_str).map(acquire)).await;
    proxy.delay(MS(200));
    let extensions = guards.iter_mut().map(|guard| guard.extend(MS(60_000)));
    let results = futures::future::join_all(extensions).await;

    // A busy machine can delay some replies, but etcd must refuse no transaction.
    assert!(results.iter().any(Result::is_ok), "{:?}", results[0]);
    for error in results.into_iter().filter_map(Result::err) {
        assert!(error.to_string().contains("no reply within"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_without_a_revision_grants_nothing() {
    let etcds = Etcds::start(1);
    let (locker, mock, _) = connect_by_mock(&etcds).await;
    let ticket = locker.acquire("detached").await.unwrap().detach(LIMIT).await.unwrap();
    mock.fake_transactions();
    let hasty = locker.with_options(LockOptions::new().wait_timeout(MS(0)));
    let acquired = hasty.acquire("r").await.unwrap_err().to_string();
    let resumed = hasty.resume(&ticket).await.unwrap_err().to_string();
    for error in [acquired, resumed] {
        assert!(error.contains("no revision"), "{error}");
    }
}
