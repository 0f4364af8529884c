//! The faults that restart servers or take their data.

use std::{fs, time::Duration};

use quorumlock::conformance::chaos::{
    Effect::{self, LostLocks, LostRecords, Quarantine, Stall, UndetectedLoss},
    Stage,
};
use tokio::time::sleep;

use super::{
    Masters,
    node::{Node, Persistence},
};

impl Masters {
    /// Kills the nodes, and starts them again at once or after the fault's duration.
    pub(super) async fn crash(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let mut effects = self.effects_of_restart();
        if self.persistence == Persistence::Snapshots {
            // The default intervals are longer than most schedules.
            let lacks_snapshot = nodes.iter().any(|index| !self.nodes[*index].snapshot().exists());
            if lacks_snapshot || stage.dice.chance(50) {
                self.each(nodes, |node| node.run("SAVE"));
                sleep(stage.dice.any_scale_up_to(self.ttl / 2)).await;
            }
            effects.extend([LostLocks, LostRecords]);
        }
        let _fault = stage.begin(nodes, &effects);
        self.each(nodes, Node::kill);
        sleep(stage.dice.pick(&[Duration::ZERO, stage.duration])).await;
        self.each(nodes, Node::start_again);
    }

    /// Restarts each node cleanly, with or without waiting for the previous node's quarantine.
    pub(super) async fn restart_in_turn(&self, stage: &Stage<'_>) {
        let pause = stage.duration.min(Duration::from_secs(12));
        for (index, node) in self.nodes.iter().enumerate() {
            sleep(if index == 0 { Duration::ZERO } else { pause }).await;
            let _fault = stage.begin(&[index], &self.effects_of_restart());
            node.shut_down();
            node.start_again();
        }
    }

    /// Restarts the nodes from a backup that is as old as the fault's duration.
    pub(super) async fn restore(&self, stage: &Stage<'_>, nodes: &[usize]) {
        self.each(nodes, Node::back_up);
        stage.wait().await;
        let _fault = stage.begin(nodes, &[Stall, Quarantine, LostLocks, LostRecords]);
        self.each(nodes, Node::kill);
        self.each(nodes, Node::restore);
        self.each(nodes, Node::start_again);
        if self.persistence == Persistence::None {
            self.remove_snapshots(nodes);
        }
    }

    pub(super) fn flush(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let _fault = stage.begin(nodes, &[Quarantine, LostRecords]);
        self.each(nodes, |node| node.run("FLUSHALL"));
        // The command saves an empty snapshot, which `crash` must not take for one with data.
        self.remove_snapshots(nodes);
    }

    fn remove_snapshots(&self, nodes: &[usize]) {
        self.each(nodes, |node| drop(fs::remove_file(node.snapshot())));
    }

    /// Returns the effects of a clean restart.
    fn effects_of_restart(&self) -> Vec<Effect> {
        match self.persistence {
            Persistence::None => vec![Stall, Quarantine, LostRecords],
            Persistence::Snapshots | Persistence::Log => vec![Stall, Quarantine],
            // The restart resets the count of evictions, and ends the use of the mirror.
            Persistence::SyncedLog if self.has_evicted.get() => {
                vec![Stall, Quarantine, UndetectedLoss]
            }
            Persistence::SyncedLog => vec![Stall],
        }
    }
}
