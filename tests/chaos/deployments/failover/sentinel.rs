//! One master, two replicas and three sentinels.

use std::time::Duration;

use quorumlock::conformance::chaos::{
    Effect::{self, LostRecords, Quarantine, Stall},
    Stage,
};

use super::{FAILOVER, Failover, Topology};
use crate::support::{
    Conn,
    deployment::{Deployment, Sentinels},
};

impl Topology for Sentinels {
    const NAME: &str = "sentinel";
    const FAULTS: &[&str] = &[
        "master isolation",
        "switchover",
        "sentinel crash",
        "sentinel pause",
        "sentinel replacement",
    ];
    const DATA_LOSS: &[Effect] = &[Quarantine, LostRecords];

    fn launch() -> Self {
        Self::manual()
    }

    async fn inject(failover: &Failover<Self>, name: &str, stage: &Stage<'_>) {
        let (topology, sentinels) = (&failover.topology, failover.topology.sentinels());
        let (first, count) = (stage.dice.below(3), stage.dice.pick(&[1, 1, 2, 3]));
        let some = || (first..first + count).map(|index| index % 3);
        // The URL needs one stable address, or a new or paused client could find no sentinel.
        let movable = first.max(1);
        // A majority of the sentinels must confirm each grant and renewal.
        let begin = || if count > 1 { stage.begin(&[0], &[Stall]) } else { stage.begin(&[], &[]) };
        match name {
            "master isolation" => {
                let address = topology.master_server().addr();
                let mut admin = Conn::open(&address, Duration::from_secs(30)).unwrap();
                failover.fail_over(stage, |_| isolate(&mut admin)).await;
                admin.command(&["CONFIG", "SET", "maxclients", "500"]).unwrap();
            }
            // Unlike a Cluster's, this switchover does not stop the old master's writes first.
            "switchover" => {
                let old = topology.agreed_master();
                let _fault = stage.begin(&[0], FAILOVER);
                failover.unblocked(Self::switch_by_hand).await;
                failover.wait_for_successor(old).await;
            }
            "sentinel crash" => {
                let _fault = begin();
                some().for_each(|index| sentinels[index].kill());
                stage.wait().await;
                if count == 1 && first == movable && stage.dice.chance(50) {
                    topology.relocate_sentinel(first);
                } else {
                    some().for_each(|index| topology.restart_sentinel(index));
                }
            }
            "sentinel pause" => {
                let _fault = begin();
                some().for_each(|index| sentinels[index].freeze());
                stage.wait().await;
                some().for_each(|index| sentinels[index].thaw());
            }
            "sentinel replacement" => {
                let _fault = stage.begin(&[], &[]);
                failover.unblocked(move |topology| topology.replace_sentinel(movable)).await;
                failover.unblocked(Self::reset).await;
            }
            _ => panic!("no fault is named {name}"),
        }
        failover.settle().await;
    }
}

/// Disconnects a master from the sentinels and replicas, while it keeps serving its connected clients.
fn isolate(admin: &mut Conn) {
    admin.command(&["CONFIG", "SET", "maxclients", "1"]).unwrap();
    admin.command(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
    let list = admin.command(&["CLIENT", "LIST"]).unwrap().into_text().unwrap();
    for line in list.lines().filter(|line| line.contains(" name=sentinel-")) {
        let id = line.split(['=', ' ']).nth(1).unwrap();
        admin.command(&["CLIENT", "KILL", "ID", id]).unwrap();
    }
}
