//! `holder` and `watch_holder` under faults.

use futures::StreamExt;
use tokio::time::timeout;

use crate::{
    fixture::{DEFAULT_TTL, connect, hold_on_two, new_cluster, one_client},
    support::timing::SECOND,
};

#[tokio::test(start_paused = true)]
async fn holder_is_unknown_while_a_frozen_node_could_complete_a_majority() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    let _guard = hold_on_two(&cluster, &locker).await;
    cluster.freeze(1);
    assert!(locker.holder("r").await.unwrap_err().is_no_quorum());
    assert_eq!(locker.holder("free").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn watch_ignores_renewals_and_stalls_but_reports_a_long_outage() {
    let (cluster, locker) = one_client(3).await;
    let _guard = locker.acquire("a").await.unwrap();
    let mut holders = locker.watch_holder("a");
    assert!(holders.next().await.unwrap().is_some());
    (0..3).for_each(|node| cluster.freeze(node));
    assert!(timeout(SECOND, holders.next()).await.is_err());
    (0..3).for_each(|node| cluster.thaw(node));
    assert!(timeout(3 * DEFAULT_TTL, holders.next()).await.is_err());
    (0..3).for_each(|node| cluster.freeze(node));
    assert_eq!(timeout(DEFAULT_TTL + SECOND, holders.next()).await, Ok(Some(None)));
    assert_eq!(locker.watch_holder("").next().await, None);
    locker.shutdown().await;
    assert_eq!(holders.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn watch_keeps_a_valid_holder_whose_keys_were_lost_in_a_restart() {
    let (cluster, locker) = one_client(3).await;
    let guard = locker.acquire("a").await.unwrap();
    let mut holders = locker.watch_holder("a");
    assert!(holders.next().await.unwrap().is_some());
    cluster.delete_key(0, "quorumlock:lock:a");
    cluster.crash(1);
    cluster.restart(1);
    assert!(timeout(2 * SECOND, holders.next()).await.is_err());
    assert_eq!((locker.holder("a").await, guard.is_lost()), (Ok(None), false));
}
