//! The first calls of a client that connects lazily.

use futures::StreamExt;
use quorumlock::{
    AcquireError, LockOptions, Locker, Once,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{new_cluster, one_client},
    support::timing::{MS, SECOND},
};

fn lazy(cluster: &SimCluster) -> Locker {
    Locker::builder().sim(cluster).connect_lazy().unwrap()
}

#[tokio::test(start_paused = true)]
async fn first_attempt_waits_for_the_quarantine_of_new_servers() {
    for nodes in [1, 3] {
        for call in 0..5 {
            let cluster = new_cluster(nodes);
            let locker = lazy(&cluster).with_options(LockOptions::new().wait_timeout(MS(0)));
            let once = locker.once("r", SECOND, async |_| Ok::<(), ()>(()));
            match call {
                0 => drop(locker.try_acquire("r").await.unwrap()),
                1 => drop(locker.try_permit("r", 2).await.unwrap()),
                2 => drop(locker.acquire_all(["r", "s"]).await.unwrap()),
                3 => drop(locker.acquire_shared("r").await.unwrap()),
                _ => assert_eq!(once.await, Ok(Once::Ran(()))),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_read_waits_for_a_slow_connection() {
    let cluster = new_cluster(3);
    let leader = Locker::builder().sim(&cluster).connect().await.unwrap();
    let _guard = leader.acquire("r").await.unwrap();
    let distant = || {
        let client = cluster.client();
        (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(60, 60)));
        Locker::builder().sim_client(&client).connect_lazy().unwrap()
    };
    assert!(distant().holder("r").await.unwrap().is_some());
    assert!(distant().watch_holder("r").next().await.flatten().is_some());
    assert_eq!(distant().holders().await.unwrap().len(), 1);
    assert_eq!(distant().completion_ttl("r").await, Ok(None));
    assert_eq!(distant().job("r").await, Ok(None));
    assert_eq!(distant().jobs().await, Ok(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn watch_yields_nothing_before_its_first_read() {
    let cluster = new_cluster(3);
    (0..3).for_each(|node| cluster.crash(node));
    let mut holders = lazy(&cluster).watch_holder("r");
    timeout(60 * SECOND, holders.next()).await.unwrap_err();
    (0..3).for_each(|node| cluster.restart(node));
    assert_eq!(timeout(60 * SECOND, holders.next()).await, Ok(Some(None)));
}

#[tokio::test(start_paused = true)]
async fn attempts_do_not_wait_during_an_outage() {
    for fault in [SimCluster::crash, SimCluster::freeze] {
        let cluster = new_cluster(3);
        let (used, unused) = (lazy(&cluster), lazy(&cluster));
        drop(used.try_acquire("r").await.unwrap());
        sleep(MS(500)).await;
        (0..3).for_each(|node| fault(&cluster, node));
        for locker in [&used, &unused, &used, &unused] {
            timeout(MS(300), locker.try_acquire("r")).await.unwrap().unwrap_err();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refused_connections_and_a_shutdown_end_the_wait() {
    let cluster = new_cluster(3);
    let locker = lazy(&cluster);
    let shut_down = async {
        sleep(MS(100)).await;
        locker.shutdown().await;
    };
    let (guard, holder, ()) = tokio::join!(locker.try_acquire("r"), locker.holder("r"), shut_down);
    assert_eq!([guard.err(), holder.err()], [const { Some(AcquireError::ShutDown) }; 2]);
    (0..3).for_each(|node| cluster.crash(node));
    timeout(MS(300), lazy(&cluster).try_acquire("r")).await.unwrap().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn first_attempt_of_a_lazy_client_waits_for_its_connections() {
    let (cluster, _) = one_client(3).await;
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    drop(locker.try_acquire("a").await.unwrap());
}
