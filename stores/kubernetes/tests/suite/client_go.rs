//! Shares an election with kube-scheduler, which uses client-go's elector.

use std::time::Duration;

use quorumlock::store::Store;
use tokio::time::Instant;

use crate::{
    LIMIT, SECOND,
    cluster::{Cluster, NAMESPACE, Process},
    connect, eventually,
};

const TTL: Duration = Duration::from_secs(6);
const LEASE_DURATION: Duration = Duration::from_secs(10);
const KEY: &str = "quorumlock:/lock/leader";

fn scheduler(cluster: &Cluster) -> Process {
    cluster.spawn(&format!(
        "kube-scheduler --kubeconfig=kubeconfig --secure-port=0 --leader-elect \
         --leader-elect-resource-namespace={NAMESPACE} --leader-elect-resource-name=election \
         --leader-elect-lease-duration={LEASE_DURATION:?} --leader-elect-renew-deadline=8s \
         --leader-elect-retry-period=500ms"
    ))
}

fn has_logged(process: &mut Process, text: &str) -> bool {
    process.assert_running();
    process.log().to_lowercase().contains(text)
}

#[tokio::test]
async fn election_is_shared_with_client_go() {
    let cluster = Cluster::start().await;
    let stores = cluster.stores().await;
    let store = || stores().share("leader", "election");
    let locker = connect(store(), TTL).await;

    // client-go waits for as long as the lock is renewed.
    let guard = locker.acquire_fenced("leader").await.unwrap();
    let (first_token, mut rival) = (guard.token(), scheduler(&cluster));
    eventually("a campaign", async || has_logged(&mut rival, "attempting to acquire")).await;
    let started = Instant::now();
    eventually("two TTLs", async || {
        assert!(!has_logged(&mut rival, "successfully acquired"), "client-go took a held lock");
        started.elapsed() > 2 * TTL
    })
    .await;
    guard.release().await.unwrap();
    eventually("client-go to lead", async || has_logged(&mut rival, "successfully acquired")).await;

    // The annotations of the release are still there, but no longer apply.
    assert_eq!(store().get(KEY).await.unwrap().unwrap().entry.ttl, LEASE_DURATION);
    assert_eq!(locker.holders().await.unwrap()[0].0, "leader");
    let waiter = locker.acquire_fenced("leader");
    tokio::pin!(waiter);
    let started = Instant::now();
    let attempts = eventually("more than one lease duration", async || {
        assert!(locker.try_acquire("leader").await.unwrap_err().is_contended());
        started.elapsed() > LEASE_DURATION + 4 * SECOND
    });
    tokio::select! {
        result = &mut waiter => panic!("the wait ended while client-go was leading: {result:?}"),
        () = attempts => rival.assert_running(),
    }

    // Each side takes over after the other has crashed.
    drop(rival);
    let guard = waiter.await.unwrap();
    assert!(guard.token() > first_token);
    guard.release().await.unwrap();
    let mut rival = {
        let released = store().get(KEY).await.unwrap().unwrap();
        store().put(KEY, Some(released.version), &crate::lock("a", LIMIT)).await.unwrap().unwrap();
        scheduler(&cluster)
    };
    eventually("a campaign", async || has_logged(&mut rival, "attempting to acquire")).await;
    let (held, called) = (store().get(KEY).await.unwrap().unwrap(), Instant::now());
    store().put(KEY, Some(held.version), &crate::lock("b", TTL)).await.unwrap().unwrap();
    eventually("client-go to lead", async || has_logged(&mut rival, "successfully acquired")).await;
    assert!(called.elapsed() >= TTL, "client-go took the lock after {:?}", called.elapsed());
}
