//! The warning of a fleet that has lost its spare.

use quorumlock::sim::LinkFaults;
use tokio::time::sleep;
use tracing::Level;

use crate::{
    fixture::{new_cluster, one_client, process},
    logs::Logs,
    support::timing::{MINUTE, SECS},
};

fn about_votes(logs: &Logs) -> Vec<String> {
    logs.take().into_iter().filter(|message| message.contains("nodes are voting")).collect()
}

#[tokio::test(start_paused = true)]
async fn idle_client_warns_once_of_a_dead_node_and_logs_its_recovery() {
    for (nodes, margin) in
        [(3, "2 of the 3 listed nodes are voting, so no more"), (5, "so 1 more may fail")]
    {
        let logs = Logs::default();
        let _logging = logs.capture(Level::INFO);
        let (cluster, locker) = one_client(nodes).await;
        let name = locker.nodes()[1].node.to_string();

        cluster.crash(1);
        sleep(SECS(55)).await;
        assert_eq!(about_votes(&logs), [""; 0]);
        sleep(3 * MINUTE).await;
        let [warning] = about_votes(&logs).try_into().unwrap();
        for part in [&name, "not connected", margin] {
            assert!(warning.contains(part), "{warning}");
        }

        cluster.restart(1);
        sleep(SECS(20)).await;
        let [recovery] = about_votes(&logs).try_into().unwrap();
        assert!(recovery.contains(&format!("{name} is voting again")), "{recovery}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_rolling_restart_is_silent() {
    let logs = Logs::default();
    let _logging = logs.capture(Level::INFO);
    let (cluster, _locker) = one_client(3).await;
    for node in 0..3 {
        cluster.crash(node);
        sleep(SECS(55)).await;
        cluster.restart(node);
        sleep(SECS(20)).await;
    }
    assert_eq!(about_votes(&logs), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn node_that_is_too_slow_for_every_vote_is_reported() {
    let logs = Logs::default();
    let _logging = logs.capture(Level::INFO);
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    let lock_for = async |seconds| {
        for _ in 0..seconds {
            drop(locker.acquire("r").await.unwrap());
            sleep(SECS(1)).await;
        }
    };

    // Occasional delays do not add up.
    for _ in 0..8 {
        client.set_link(1, LinkFaults::latency(600, 600));
        lock_for(2).await;
        client.set_link(1, LinkFaults::latency(1, 1));
        lock_for(10).await;
    }
    assert_eq!(about_votes(&logs), [""; 0]);

    client.set_link(1, LinkFaults::latency(600, 600));
    lock_for(120).await;
    let [warning] = about_votes(&logs).try_into().unwrap();
    assert!(warning.contains("not responding"), "{warning}");

    client.set_link(1, LinkFaults::latency(1, 1));
    lock_for(10).await;
    let [recovery] = about_votes(&logs).try_into().unwrap();
    assert!(recovery.contains("is voting again"), "{recovery}");
}
