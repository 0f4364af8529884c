//! The faults of the server processes and of their replication.

use std::time::Duration;

use quorumlock::conformance::chaos::{Effect, Setting, Stage};
use tokio::time::sleep;

use super::{Database, NODE, schema::USER};

impl Database {
    pub(super) async fn freeze(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(NODE, &[Effect::Stall]);
        self.pair.primary().freeze();
        stage.wait().await;
        self.pair.primary().thaw();
    }

    pub(super) async fn crash(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(NODE, self.recovery_effects());
        self.pair.primary().crash();
        self.start_later(stage).await;
    }

    pub(super) async fn restart(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(NODE, &[Effect::Stall]);
        self.pair.primary().shut_down();
        self.start_later(stage).await;
    }

    async fn start_later(&self, stage: &Stage<'_>) {
        sleep(stage.duration / 2).await;
        self.pair.primary().restart();
        if self.pair.is_synchronous {
            self.pair.catch_up();
        }
    }

    /// Restarts the pooler, or terminates the clients' backends.
    pub(super) fn kill_connections(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(NODE, &[Effect::Stall]);
        if !(stage.dice.chance(60) && self.pair.restart_pooler()) {
            self.terminate_backends(stage.dice.pick(&[30, 100]));
        }
    }

    pub(super) fn terminate_backends(&self, percent: u32) {
        self.pair.primary().sql(&format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE usename = '{USER}' AND pid % 10 * 10 < {percent}"
        ));
    }

    /// Crashes the primary and promotes the standby, which usually lags if it is asynchronous.
    pub(super) async fn fail_over(&self, stage: &Stage<'_>) {
        let (pair, mut effects) = (&self.pair, self.recovery_effects().to_vec());
        if !pair.is_synchronous {
            effects.extend([Effect::LostLocks, Effect::LostRecords]);
            if stage.dice.chance(70) {
                pair.replication.cut();
                stage.wait().await;
            }
        }
        let fault = stage.begin(NODE, &effects);
        pair.primary().crash();
        sleep(stage.dice.up_to(stage.duration / 2)).await;
        self.promote(stage);
        pair.move_address();
        drop(fault);
        pair.add_standby();
        pair.set_synchronous(pair.is_synchronous);
    }

    /// Swaps the servers' roles without losing a commit. Connections to the old pooler stay open,
    /// and the address leads to the demoted server for a while.
    pub(super) async fn switch_over(&self, stage: &Stage<'_>) {
        let pair = &self.pair;
        pair.catch_up();
        let fault = stage.begin(NODE, self.recovery_effects());
        pair.primary().demote();
        self.promote(stage);
        sleep(stage.dice.up_to(stage.duration / 2)).await;
        pair.move_address();
        drop(fault);
        pair.set_synchronous(pair.is_synchronous);
    }

    /// The new primary's clock may be ahead, which the guarantees allow for up to 5 minutes.
    fn promote(&self, stage: &Stage<'_>) {
        // Tickets outlast a promotion with this setting, and they end by the clock.
        if self.plan.setting != Setting::TrustDurability {
            self.pair.clock.jump(stage.dice.pick(&[0, 0, 8_000, 90_000]));
        }
        self.pair.promote();
    }

    pub(super) async fn stall_standby(&self, stage: &Stage<'_>) {
        self.pair.set_synchronous(true);
        let fault = stage.begin(NODE, &[Effect::Stall]);
        if stage.dice.chance(50) {
            self.pair.replication.hold();
        } else {
            self.pair.replication.cut();
        }
        stage.wait().await;
        self.pair.catch_up();
        drop(fault);
        self.pair.set_synchronous(self.pair.is_synchronous);
    }

    /// Makes each durable commit wait for a distant standby.
    pub(super) async fn slow_commits(&self, stage: &Stage<'_>) {
        let commit = Duration::from_millis(stage.dice.pick(&[300, 1_200, 4_000]));
        let effect = if commit * 8 <= self.plan.ttl { Effect::Latency } else { Effect::Stall };
        self.pair.set_synchronous(true);
        let fault = stage.begin(NODE, &[effect]);
        self.pair.replication.delay(commit / 2);
        stage.wait().await;
        self.pair.replication.pass();
        drop(fault);
        self.pair.set_synchronous(self.pair.is_synchronous);
    }
}
