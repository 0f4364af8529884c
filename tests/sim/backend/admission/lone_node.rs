//! An empty node that a client reaches without a quorum of its list.

use std::time::Duration;

use quorumlock::sim::SimCluster;
use tokio::time::sleep;

use crate::{
    fixture::{QUARANTINE, new_cluster, patient},
    support::timing::{MS, SECS},
};

/// Slack for reconnections and round trips.
const SLACK: Duration = Duration::from_secs(2);

/// Returns a new fleet in which only the first `running` nodes are up.
fn partly_started(nodes: usize, running: usize) -> SimCluster {
    let cluster = new_cluster(nodes);
    (running..nodes).for_each(|node| cluster.crash(node));
    cluster
}

#[tokio::test(start_paused = true)]
async fn nodes_that_start_one_by_one_vote_one_quarantine_after_the_quorum() {
    for third_after in [MS(0), MS(500), SECS(3), SECS(60)] {
        let cluster = partly_started(3, 1);
        let locker = patient().sim(&cluster).connect_lazy().unwrap();
        sleep(SECS(2)).await;
        cluster.restart(1);
        let quorum_since = cluster.now();

        let start_third = async {
            sleep(third_after).await;
            cluster.restart(2);
        };
        let acquire = async {
            drop(locker.acquire("r").await.unwrap());
            cluster.now() - quorum_since
        };
        let ((), waited) = tokio::join!(start_third, acquire);
        assert!(waited < QUARANTINE + SLACK, "{third_after:?}: {waited:?}");
    }
}
