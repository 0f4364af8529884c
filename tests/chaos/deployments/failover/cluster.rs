//! A Cluster of three masters, in which the lock master has a replica.

use std::time::Duration;

use quorumlock::conformance::chaos::{
    Effect::{self, Latency, LostRecords, Quarantine, Stall},
    Stage,
};
use tokio::time::{Instant, sleep};

use super::{Failover, Topology, crash};
use crate::support::deployment::{Cluster, Deployment, is_master};

/// Exceeds the 5 s after which a replica abandons a manual failover.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(6);
/// Twice the node timeout of `Cluster::node`. For this long after an election, Redis reuses its
/// votes: a node that is promoted again keeps its old epoch, and soon becomes a replica again.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);

impl Topology for Cluster {
    const NAME: &str = "cluster";
    const FAULTS: &[&str] =
        &["switchover", "slot migration", "other master crash", "other master pause"];
    /// Even a new Cluster starts with a quarantine, so a client's mistaking it for one is harmless.
    const DATA_LOSS: &[Effect] = &[Quarantine, LostRecords];

    fn launch() -> Self {
        Self::manual(3)
    }

    async fn inject(failover: &Failover<Self>, name: &str, stage: &Stage<'_>) {
        let (cluster, servers) = (&failover.topology, failover.topology.servers());
        let (master, replica) = (cluster.agreed_master(), cluster.replicas()[0]);
        let others: Vec<_> =
            (0..servers.len()).filter(|index| ![master, replica].contains(index)).collect();
        let other = stage.dice.pick(&others);
        // The other masters only store locks if the clients are sharded.
        let begin_on_other = |effects: &[Effect]| {
            if failover.is_sharded { stage.begin(&[0], effects) } else { stage.begin(&[], &[]) }
        };
        match name {
            // The master stops its writes until the replica has all of them, so nothing is lost.
            "switchover" => {
                sleep(ELECTION_TIMEOUT).await;
                let _fault = stage.begin(&[0], &[Stall, Quarantine]);
                switch_over(cluster, replica).await;
                failover.wait_for_successor(master).await;
            }
            "slot migration" => {
                // Locks cannot be acquired or released, but they are renewed until their keys move.
                let _migrating = stage.named("migration attempt").begin(&[0], &[Latency]);
                let migration = cluster.begin_migration();
                stage.wait().await;
                if stage.dice.chance(30) {
                    return migration.abort();
                }
                let _moving = stage.begin(&[0], &[Stall, Quarantine]);
                migration.finish();
                failover.wait_for_successor(master).await;
                cluster.attach(replica);
            }
            "other master crash" => {
                let effects = [Self::DATA_LOSS, &[Stall]].concat();
                let _fault = begin_on_other(&effects);
                crash(&servers[other]);
                stage.wait().await;
                failover.bring_back(stage, other).await;
            }
            "other master pause" => {
                let _fault = begin_on_other(&[Stall]);
                servers[other].freeze();
                stage.wait().await;
                servers[other].thaw();
            }
            _ => panic!("no fault is named {name}"),
        }
        failover.settle().await;
    }
}

/// Repeats the request, because the masters refuse to vote soon after another failover.
async fn switch_over(cluster: &Cluster, replica: usize) {
    let replica = &cluster.servers()[replica];
    for _ in 0..5 {
        replica.command(&["CLUSTER", "FAILOVER"]);
        let requested = Instant::now();
        while requested.elapsed() < SWITCHOVER_TIMEOUT {
            if is_master(replica) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}
