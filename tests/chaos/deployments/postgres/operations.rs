//! The faults that an operator causes on a running primary.

use std::process::Stdio;

use futures::future::join_all;
use quorumlock::conformance::chaos::{Effect, Setting, Stage};
use tokio::process::Command;

use super::{
    Database, NODE,
    pair::configure,
    schema::{USER, migration},
    server::{Postgres, url_of},
};
use crate::support::process::mortal_command;

/// Fails every write of a lock, as a full disk does.
const FILL_DISK: &str = "
    CREATE FUNCTION public.fail() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN RAISE 'no space left' USING ERRCODE = 'disk_full'; END $$;
    CREATE TRIGGER fail BEFORE INSERT OR UPDATE ON quorumlock.locks
    FOR EACH ROW EXECUTE FUNCTION public.fail()";

impl Database {
    /// Loads an older dump. It may install an empty schema instead, unless that would reset a setting.
    pub(super) async fn restore(&self, stage: &Stage<'_>) {
        let effects = [Effect::Stall, Effect::Quarantine, Effect::LostLocks, Effect::LostRecords];
        let is_empty = self.plan.setting != Setting::TrustDurability && stage.dice.chance(50);
        let script = if is_empty {
            migration()
        } else {
            let dump = Postgres::dump(&self.pair.primary().tcp_url(), &["--schema=quorumlock"]);
            stage.wait().await;
            dump
        };
        let fault = stage.begin(NODE, &effects);
        self.pair.primary().load(&format!("DROP SCHEMA quorumlock CASCADE; {script}"));
        drop(fault);
        self.replicate_change();
    }

    /// Makes the server read-only, revokes a privilege or fills the disk.
    pub(super) async fn reject_writes(&self, stage: &Stage<'_>) {
        let fault = stage.begin(NODE, &[Effect::Stall]);
        let privilege =
            stage.dice.pick(&["UPDATE ON quorumlock.locks", "USAGE ON SCHEMA quorumlock"]);
        let (revoke, grant) =
            (format!("REVOKE {privilege} FROM {USER}"), format!("GRANT {privilege} TO {USER}"));
        match stage.dice.below(3) {
            0 => self.change_temporarily(stage, &revoke, &grant).await,
            1 => self.change_temporarily(stage, FILL_DISK, "DROP FUNCTION fail CASCADE").await,
            _ => {
                configure(&self.pair.primary(), "default_transaction_read_only", "on");
                stage.wait().await;
                configure(&self.pair.primary(), "default_transaction_read_only", "off");
            }
        }
        drop(fault);
        self.replicate_change();
    }

    pub(super) async fn limit_connections(&self, stage: &Stage<'_>) {
        let limit = |count: i32| format!("ALTER ROLE {USER} CONNECTION LIMIT {count}");
        let fault = stage.begin(NODE, &[Effect::Stall]);
        self.pair.primary().sql(&limit(stage.dice.pick(&[0, 2, 5])));
        self.terminate_backends(stage.dice.pick(&[0, 50, 100]));
        stage.wait().await;
        self.pair.primary().sql(&limit(-1));
        drop(fault);
        self.replicate_change();
    }

    async fn change_temporarily(&self, stage: &Stage<'_>, change: &str, undo: &str) {
        self.pair.primary().sql(change);
        stage.wait().await;
        self.pair.primary().sql(undo);
    }

    /// Commits durably, so that no crash or failover reverts the operator's last change.
    fn replicate_change(&self) {
        self.pair.primary().sql("CHECKPOINT");
        self.pair.catch_up();
    }

    pub(super) fn step_clock(&self, stage: &Stage<'_>) {
        let ms = i64::try_from(stage.duration.as_millis()).unwrap();
        let (effect, step) =
            stage.dice.pick(&[(Effect::ClockJump, ms), (Effect::ClockSetBack, -ms / 4)]);
        let _fault = stage.begin(NODE, &[effect]);
        self.pair.clock.jump(step);
    }

    /// Runs `fleet admit`, sometimes twice at once. Other faults can make it fail.
    pub(super) async fn admit_at_random(&self, stage: &Stage<'_>) {
        let _fault = stage.named("admit attempt").begin(NODE, &[]);
        let port = self.pair.primary().port();
        let results = join_all((0..stage.dice.pick(&[1, 2])).map(|_| self.admit(port))).await;
        if results.contains(&true) {
            stage.confirm();
        }
    }

    async fn admit(&self, port: u16) -> bool {
        let mut command = Command::from(mortal_command(env!("CARGO_BIN_EXE_quorumlock").into()));
        let ttl = format!("{}s", self.plan.ttl.as_secs());
        command.env("QUORUMLOCK_NODES", url_of(port));
        command.args(["fleet", "admit", "--yes", "--ttl", &ttl]).kill_on_drop(true);
        command.stdout(Stdio::null()).stderr(Stdio::null()).status().await.unwrap().success()
    }
}
