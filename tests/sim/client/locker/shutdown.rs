//! Shutdowns that time out or are cancelled.

use std::time::Duration;

use quorumlock::{AcquireError, sim::SimCluster};

use crate::{
    fixture::{ROUND_TRIP, connect_with, holders, impatient, pass, timed},
    support::futures::give_up_after,
};

#[tokio::test(start_paused = true)]
async fn shutdown_times_out_and_reports_pending_releases() {
    let cluster = SimCluster::new(3);
    let locker = connect_with(&cluster, impatient()).await;
    let guard = locker.acquire("r").await.unwrap();
    cluster.freeze(1);
    drop(guard);
    let (drained, took) = timed(locker.shutdown()).await;
    let left: Vec<_> =
        drained.unanswered.iter().map(|(node, left)| (node.as_str(), *left)).collect();
    assert_eq!((left, took), (vec![("n1", 1)], Duration::from_secs(2)));
    assert_eq!(holders(&cluster), [1]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_shutdown_continues() {
    let cluster = SimCluster::new(3);
    let locker = connect_with(&cluster, impatient()).await;
    let _guard = locker.acquire("r").await.unwrap();
    assert!(give_up_after(1, locker.shutdown()).await.is_none());
    pass(ROUND_TRIP).await;
    assert_eq!(holders(&cluster), [0; 0]);
    assert_eq!(locker.try_acquire("r").await.unwrap_err(), AcquireError::ShutDown);
}
