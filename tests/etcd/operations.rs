//! Extension, forced release, listing, status and shutdown, where they depend on how etcd works.

use std::assert_matches;

use quorumlock::{
    ExtendError, OptionsError,
    etcd::etcd_client::{PutOptions, Txn, TxnOp},
};
use tokio::{runtime::Handle, time::timeout};

use super::*;
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn extend_is_limited_to_the_lease_ttl_and_checks_the_key() {
    let etcds = Etcds::start(1);
    let mut guard = connect(&etcds).await.acquire("r").await.unwrap();
    guard.extend(MS(10_000)).await.unwrap();
    let error = guard.extend(MS(10_001)).await.unwrap_err();
    assert_matches!(error, ExtendError::Options(OptionsError::Unsupported { .. }), "{error}");
    delete_key(&mut observer(&etcds).await).await;
    assert!(guard.extend(MS(10_000)).await.unwrap_err().is_lost());
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_revokes_the_lease_unless_it_was_reused() {
    let etcds = Etcds::start(1);
    let locker = connect(&etcds).await;
    let first = locker.acquire("r").await.unwrap();
    let stale = locker.holder("r").await.unwrap().unwrap();
    first.release().await.unwrap();
    let second =
        locker.with_options(LockOptions::new().renew_every(MS(200))).acquire("r").await.unwrap();
    assert_eq!(locker.force_release("r", &stale).await.unwrap().done(), 0);
    let current = locker.holder("r").await.unwrap().unwrap();
    assert_eq!(locker.force_release("other", &current).await.unwrap().done(), 0);
    assert_eq!(locker.force_release("r", &current).await.unwrap().done(), 1);
    timeout(LIMIT, second.lost()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_release_ends_the_lease_of_its_holder() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let lease = client.lease_grant(600, None).await.unwrap().id();
    client.put("quorumlock/lock/r/1", "", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    locker.force_release("r", &locker.holder("r").await.unwrap().unwrap()).await.unwrap();
    assert!(client.leases().await.unwrap().leases().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_marked_for_revocation_is_not_reused() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let guard = locker.acquire("r").await.unwrap();
    let key = keys(&mut client).await.remove(0);
    client
        .put(key, "", Some(PutOptions::new().with_ignore_value().with_ignore_lease()))
        .await
        .unwrap();
    guard.release().await.unwrap();
    let before = etcds.calls(0, "LeaseGrant");
    let _guard = locker.acquire("r").await.unwrap();
    assert!(etcds.calls(0, "LeaseGrant") > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn completions_are_listed_across_pages() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let names: Vec<String> = (0..1_100).map(|index: u32| format!("job/{index:04}")).collect();
    for chunk in names.chunks(100) {
        let puts: Vec<TxnOp> = chunk
            .iter()
            .map(|name| TxnOp::put(format!("quorumlock/done/{name}"), "", None))
            .collect();
        client.txn(Txn::new().and_then(puts)).await.unwrap();
    }
    assert!(locker.delete_completion(&names[0]).await.unwrap());
    assert_eq!(locker.completions().await.unwrap(), names[1..]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn status_recovers_without_caller_traffic() {
    let etcds = Etcds::start(1);
    let locker = connect(&etcds).await;
    etcds.kill(0);
    eventually("the member to be down", LIMIT, || !locker.is_ready());
    etcds.restart(0);
    eventually("the member to be back", LIMIT, || locker.is_ready());
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_during_a_stall_signals_loss_and_stops_the_thread() {
    let etcds = Etcds::start(1);
    let locker = connect(&etcds).await;
    let guard = locker.with_options(ttl(60_000).renew_every(MS(100))).acquire("r").await.unwrap();
    etcds.freeze(0);
    assert!(!timeout(LIMIT, guard.at_risk()).await.unwrap().is_zero());
    assert_eq!(timeout(LIMIT, locker.shutdown()).await.unwrap().unanswered[0].1, 1);
    assert!(guard.is_lost() && guard.lost_token().is_cancelled());
    eventually("the thread to stop", LIMIT, || Handle::current().metrics().num_alive_tasks() == 0);
}
