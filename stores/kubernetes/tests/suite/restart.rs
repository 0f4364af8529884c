//! Kills and restarts the API server.

use std::{cell::Cell, rc::Rc, time::Duration};

use quorumlock::{
    conformance::Suite,
    store::{Probe, Store, StoreError},
};
use quorumlock_kubernetes::KubernetesStore;

use crate::{SECOND, cluster::Cluster, connect, eventually};

async fn suite() -> Suite<KubernetesStore> {
    let cluster = Rc::new(Cluster::start().await);
    Suite::new(cluster.stores().await).disruption(move || {
        let cluster = Rc::clone(&cluster);
        async move {
            cluster.kill_api_server();
            cluster.start_api_server().await;
        }
    })
}

#[tokio::test]
async fn store_passes_the_conformance_suite() {
    suite().await.run().await.unwrap();
}

#[tokio::test]
async fn chaos_finds_no_violation() {
    // The rate of calls is inversely proportional to the TTL. At 10 s, it can saturate the API server.
    suite().await.chaos_ttl(30 * SECOND).chaos(Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn leadership_survives_a_restart() {
    let (cluster, ttl) = (Cluster::start().await, 60 * SECOND);
    let stores = cluster.stores().await;
    let (leader, standby) = (connect(stores(), ttl).await, connect(stores(), ttl).await);
    let guard = leader.acquire_fenced("leader").await.unwrap();
    let (store, is_restarted) = (stores(), Cell::new(false));
    let restart = async {
        cluster.kill_api_server();
        eventually("a missed renewal", async || guard.remaining() < ttl * 6 / 10).await;
        assert!(!leader.is_ready());
        cluster.start_api_server().await;
        is_restarted.set(true);
        eventually("a renewal", async || guard.remaining() > ttl * 7 / 10).await;
        eventually("readiness", async || leader.is_ready() && standby.is_ready()).await;
    };
    let probes = eventually("the restart", async || {
        let reply = store.probe(&Probe::default()).await;
        assert!(!matches!(reply, Err(StoreError::Rejected(_))), "{reply:?}");
        is_restarted.get()
    });
    let waiter = standby.lead_with("leader", async |term| term.token());
    tokio::pin!(waiter);
    tokio::select! {
        result = &mut waiter => panic!("the standby stopped waiting: {result:?}"),
        () = guard.lost() => panic!("the leader lost the lock"),
        ((), ()) = async { tokio::join!(restart, probes) } => {}
    }
    let token = guard.token();
    guard.release().await.unwrap();
    assert!(tokio::time::timeout(crate::LIMIT, waiter).await.unwrap().unwrap() > token);
}
