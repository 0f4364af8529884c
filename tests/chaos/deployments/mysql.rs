//! A MariaDB or MySQL primary with an asynchronous replica, behind one address.

use std::{cell::Cell, thread, time::Duration};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::{
    conformance::chaos::{
        Deployment, Effect, Layer, Plan, Profile, Setting, Stage,
        workload::{Dice, Role},
    },
    store::MySqlStore,
};
use sqlx::{AssertSqlSafe, Connection, Executor, MySqlConnection};
use tokio::time::{Instant, sleep};

use super::{Kind, Servers, has_released_client};
use crate::{
    network,
    support::{
        Proxy,
        mysql::{MySql, is_mariadb},
    },
};

pub(super) fn kind() -> Kind {
    Kind {
        name: installed_server(),
        settings: &[
            Setting::LongTtl,
            Setting::WithoutRenewal,
            Setting::FromPool,
            Setting::FromPool,
        ],
        start: |plan| Box::new(Replicated::start(plan)),
    }
}

fn installed_server() -> &'static str {
    if is_mariadb() { "mariadb" } else { "mysql" }
}

const FAULTS: [&str; 16] = [
    "freeze",
    "crash",
    "clean restart",
    "restart without clients",
    "killed connections",
    "failover",
    "lagging failover",
    "switchover",
    "address of the replica",
    "read-only",
    "locked tables",
    "restored dump",
    "restore beside clients",
    "emptied table",
    "optimize table",
    "revoked privilege",
];
const ACCOUNT: &str = "client@'127.0.0.1'";
const TABLES: [&str; 2] = ["quorumlock_entries", "quorumlock_state"];
const RESTART: [Effect; 2] = [Effect::Stall, Effect::Quarantine];
const FAILOVER: [Effect; 4] =
    [Effect::Stall, Effect::Quarantine, Effect::LostLocks, Effect::LostRecords];

/// The age from which clients detect a restored dump before their next grant.
const MIN_DUMP_AGE: Duration = Duration::from_secs(20);

/// Returns the effects of losing entries while the server keeps running.
fn data_loss() -> Vec<Effect> {
    let mut effects = FAILOVER.to_vec();
    effects.extend(has_released_client().then_some(Effect::UndetectedLoss));
    effects
}

struct Replicated {
    proxy: Proxy,
    servers: [MySql; 2],
    primary: Cell<usize>,
    plan: Plan,
}

impl Replicated {
    fn start(plan: &Plan) -> Self {
        // These decide how a client detects a replica, and whether `read_only` stops its writes.
        // On MySQL, the manual requires `REPLICATION CLIENT` to detect a writable replica.
        let global: &[&str] = if is_mariadb() {
            &["USAGE", "SLAVE MONITOR", "SLAVE MONITOR, READ_ONLY ADMIN"]
        } else {
            &["REPLICATION CLIENT", "REPLICATION CLIENT, CONNECTION_ADMIN"]
        };
        let global = Dice::new(plan.seed.rotate_left(16)).pick(global);
        // Unlike a database's privileges, those of a table also change for open connections.
        let grants = TABLES.map(|table| {
            format!("GRANT CREATE, SELECT, INSERT, UPDATE, DELETE ON {table} TO {ACCOUNT};")
        });
        let setup = format!(
            "CREATE USER {ACCOUNT}; GRANT {global} ON *.* TO {ACCOUNT}; {}",
            grants.concat()
        );
        let start = |id: u32| {
            let server = MySql::with_args(&["--log-bin=binlog", &format!("--server-id={id}")]);
            server.sql(&format!("SET sql_log_bin = 0; {setup}"));
            server
        };
        let servers = thread::scope(|scope| {
            [1, 2].map(|id| scope.spawn(move || start(id))).map(|thread| thread.join().unwrap())
        });
        let proxy = Proxy::start(servers[0].port());
        let this = Self { proxy, servers, primary: Cell::new(0), plan: plan.clone() };
        this.rebuild_replica();
        this
    }

    fn primary(&self) -> &MySql {
        &self.servers[self.primary.get()]
    }

    fn replica(&self) -> &MySql {
        &self.servers[1 - self.primary.get()]
    }

    fn rebuild_replica(&self) {
        self.replica().sql("SET GLOBAL read_only = ON");
        self.replica().copy_and_replicate_from(self.primary());
    }

    fn promote_replica(&self) {
        self.replica().sql("STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF");
        self.primary.set(1 - self.primary.get());
        self.proxy.retarget(self.primary().port());
    }

    /// Kills each of the clients' connections to the primary with this probability.
    fn kill_connections(&self, dice: &Dice, percent: u32) {
        let query =
            "SELECT CONCAT('KILL ', ID) FROM information_schema.PROCESSLIST WHERE USER = 'client'";
        for kill in self.primary().sql(query).lines().filter(|_| dice.chance(percent)) {
            // The connection can have ended by itself.
            self.primary().run("app", kill).ok();
        }
    }

    async fn restart(&self, stage: &Stage<'_>, stop: fn(&MySql)) {
        let fault = stage.begin(&[0], &RESTART);
        stop(self.primary());
        stage.wait().await;
        self.primary().restart();
        drop(fault);
        self.rebuild_replica();
    }

    async fn fail_over(&self, stage: &Stage<'_>, downtime: Duration) {
        let fault = stage.begin(&[0], &FAILOVER);
        self.primary().kill();
        sleep(downtime).await;
        self.promote_replica();
        drop(fault);
        self.replica().restart();
        self.rebuild_replica();
    }

    /// Loses no write, and leaves the clients' connections open to the demoted primary.
    async fn switch_over(&self, stage: &Stage<'_>) {
        let fault = stage.begin(&[0], &RESTART);
        self.primary().sql("SET GLOBAL read_only = ON");
        self.replica().catch_up_with(self.primary());
        self.promote_replica();
        drop(fault);
        stage.wait().await;
        self.rebuild_replica();
    }

    /// Leads new connections to the running replica, while others stay on the primary.
    async fn misroute(&self, stage: &Stage<'_>) {
        let replica = self.replica();
        replica.sql(stage.dice.pick(&["SET GLOBAL read_only = ON", "SET GLOBAL read_only = OFF"]));
        let position = replica.log_position();
        let fault = stage.begin(&[0], &[Effect::Stall]);
        self.proxy.retarget(replica.port());
        self.kill_connections(stage.dice, 60);
        stage.wait().await;
        self.proxy.retarget(self.primary().port());
        drop(fault);
        replica.sql("SET GLOBAL read_only = ON");
        // The replica logs only its own writes, which no client's history can show.
        let seed = self.plan.seed;
        assert_eq!(replica.log_position(), position, "seed {seed}: a client wrote to the replica");
    }

    async fn stall(&self, stage: &Stage<'_>, begin: &str, end: &str) {
        let _fault = stage.begin(&[0], &[Effect::Stall]);
        let mut session = MySqlConnection::connect(&self.primary().url()).await.unwrap();
        session.execute(AssertSqlSafe(format!("SET sql_log_bin = 0; {begin}"))).await.unwrap();
        stage.wait().await;
        session.execute(AssertSqlSafe(end)).await.unwrap();
        session.close().await.unwrap();
    }

    /// Stops the clients during the restore, as the manual requires for a recent dump.
    async fn restore(&self, stage: &Stage<'_>) {
        let dump = self.primary().dump(&[]);
        stage.wait().await;
        let restore = async {
            let effects = [Effect::Quarantine, Effect::LostLocks, Effect::LostRecords];
            let _fault = stage.begin(&[0], &effects);
            self.primary().load(&dump);
        };
        stage.without_clients(restore).await;
    }

    async fn restore_beside_clients(&self, stage: &Stage<'_>) {
        let dump = self.primary().dump(&[]);
        sleep(MIN_DUMP_AGE).await;
        let _fault = stage.begin(&[0], &data_loss());
        // A new client can make the restore fail, by creating a table first.
        let deadline = Instant::now() + MIN_DUMP_AGE;
        while let Err(error) = self.primary().try_load(&dump) {
            assert!(Instant::now() < deadline, "{error}");
        }
        self.wait_for_detection(&self.generation(), stage.duration).await;
    }

    async fn empty_table(&self, stage: &Stage<'_>) {
        let recreate = format!("DROP TABLE quorumlock_entries; {}", MySqlStore::SCHEMA);
        let losses = ["TRUNCATE quorumlock_entries", "DELETE FROM quorumlock_entries", &recreate];
        let (before, loss) = (self.generation(), stage.dice.pick(&losses));
        let _fault = stage.begin(&[0], &data_loss());
        // A deletion can lose a deadlock with a client.
        while let Err(error) = self.primary().run("app", loss) {
            assert!(error.contains("Deadlock"), "{error}");
        }
        self.wait_for_detection(&before, self.plan.ttl * 3).await;
    }

    async fn optimize(&self, stage: &Stage<'_>) {
        let before = self.generation();
        let _quarantine = stage.begin(&[0], &[Effect::Quarantine]);
        self.primary().sql(&format!("OPTIMIZE TABLE {}", stage.dice.pick(&TABLES)));
        self.wait_for_detection(&before, self.plan.ttl * 3).await;
    }

    fn generation(&self) -> String {
        self.primary().sql("SELECT epoch FROM quorumlock_state WHERE id = 1")
    }

    /// Waits until a client has ended the generation `before`, with the tickets that were issued in it.
    async fn wait_for_detection(&self, before: &str, limit: Duration) {
        let deadline = Instant::now() + limit;
        while self.generation() == before && Instant::now() < deadline {
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn cause(&self, name: &str, stage: &Stage<'_>) {
        let (primary, dice) = (self.primary(), stage.dice);
        match name {
            "freeze" => {
                let _fault = stage.begin(&[0], &[Effect::Stall]);
                primary.freeze();
                stage.wait().await;
                primary.thaw();
            }
            "crash" => self.restart(stage, MySql::kill).await,
            "clean restart" => self.restart(stage, MySql::shut_down).await,
            "restart without clients" => {
                stage.without_clients(self.restart(stage, MySql::shut_down)).await;
            }
            "killed connections" => {
                let _fault = stage.begin(&[0], &[Effect::Stall]);
                self.kill_connections(dice, 80);
            }
            "failover" => self.fail_over(stage, stage.duration).await,
            "lagging failover" => {
                // The manual requires that the record of a long TTL has reached the replica.
                self.replica().catch_up_with(primary);
                self.replica().sql("STOP REPLICA IO_THREAD");
                stage.wait().await;
                self.fail_over(stage, Duration::ZERO).await;
            }
            "switchover" => self.switch_over(stage).await,
            "address of the replica" => self.misroute(stage).await,
            "read-only" => {
                self.stall(stage, "SET GLOBAL read_only = ON", "SET GLOBAL read_only = OFF").await;
            }
            "locked tables" => {
                let locks = [
                    "FLUSH TABLES WITH READ LOCK",
                    "LOCK TABLES quorumlock_entries READ, quorumlock_state READ",
                    "LOCK TABLES quorumlock_entries WRITE",
                ];
                self.stall(stage, dice.pick(&locks), "UNLOCK TABLES").await;
            }
            "restored dump" => self.restore(stage).await,
            "restore beside clients" => self.restore_beside_clients(stage).await,
            "emptied table" => self.empty_table(stage).await,
            "optimize table" => self.optimize(stage).await,
            "revoked privilege" => {
                let privilege = dice.pick(&["SELECT", "INSERT", "UPDATE", "DELETE"]);
                let right = format!("{privilege} ON {}", dice.pick(&TABLES));
                let revoke = format!("REVOKE {right} FROM {ACCOUNT}");
                self.stall(stage, &revoke, &format!("GRANT {right} TO {ACCOUNT}")).await;
            }
            _ => network::inject(name, stage, &[0], &[&self.proxy]).await,
        }
    }
}

impl Deployment for Replicated {
    fn profile(&self) -> Profile {
        Profile::new(installed_server(), 1, self.plan.ttl)
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        FAULTS.map(|name| (name, Layer::Server)).into_iter().chain(network::faults()).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        self.cause(name, stage).boxed_local()
    }

    /// Counts only connections, because a frozen server cannot report its statements.
    fn requests(&self) -> Option<u64> {
        Some(self.proxy.connections())
    }
}

impl Servers for Replicated {
    fn urls(&self, _: &Role) -> String {
        format!("mysql://client@{}/app", self.proxy.addr())
    }
}
