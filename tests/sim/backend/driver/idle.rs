//! A process that is frozen between calls, as on a serverless platform.

use quorumlock::sim::LinkFaults;
use tokio::time::sleep;

use crate::{
    fixture::{new_cluster, process},
    support::timing::SECS,
};

#[tokio::test(start_paused = true)]
async fn connection_that_was_dropped_while_the_process_was_frozen_is_named_and_replaced() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let (process, locker) = process(&cluster).await;
        process.pause();
        sleep(SECS(120)).await;
        process.resume();

        // The old connections swallow the requests.
        (0..nodes).for_each(|node| process.set_link(node, LinkFaults::partitioned()));
        let error = locker.try_acquire("r").await.unwrap_err().to_string();
        assert!(
            error.contains("connection was idle") && !error.contains("node_timeout"),
            "{error}"
        );

        (0..nodes).for_each(|node| process.set_link(node, LinkFaults::latency(1, 1)));
        assert!(locker.try_acquire("r").await.is_ok());

        (0..nodes).for_each(|node| cluster.freeze(node));
        let error = locker.try_acquire("other").await.unwrap_err().to_string();
        assert!(error.contains("node_timeout"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_that_has_stopped_during_the_freeze_is_not_blamed_on_the_connection() {
    let cluster = new_cluster(1);
    let (process, locker) = process(&cluster).await;
    process.pause();
    cluster.crash(0);
    sleep(SECS(120)).await;
    process.resume();

    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(!error.contains("idle"), "{error}");
}
