//! Sentinel and Cluster, each of which is one node whose master can change.
//!
//! Automatic failover is enabled only during the faults that need it, so that a loaded machine cannot
//! cause an unrecorded one. Clients discover the servers' own addresses, so there are no proxies.

mod sentinel;
mod cluster;

use std::{fs, path::Path, sync::Arc, time::Duration};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::conformance::chaos::{
    Deployment,
    Effect::{self, LostLocks, LostRecords, Quarantine, Stall},
    Layer, Plan, Profile, Setting, Stage,
    workload::Role,
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{Kind, Servers};
use crate::support::{
    Reply, Server,
    deployment::{self, Cluster, Sentinels, wait_for},
};

const SETTINGS: &[Setting] = &[Setting::LongTtl, Setting::WithoutRenewal];

pub(super) const KINDS: &[Kind] = &[
    Kind { name: Sentinels::NAME, settings: SETTINGS, start: Failover::<Sentinels>::start },
    Kind { name: Cluster::NAME, settings: SETTINGS, start: Failover::<Cluster>::start },
];

/// A shard on each master. A fault of any shard is declared for the whole deployment, so
/// `tests/redis/failover` checks that the others keep working.
pub(crate) const SHARDED: Kind = Kind {
    name: "cluster-sharded",
    settings: SETTINGS,
    start: |plan| Box::new(Failover { is_sharded: true, ..Failover::<Cluster>::new(plan) }),
};

const COMMON_FAULTS: [&str; 8] = [
    "master crash",
    "master pause",
    "master restart",
    "restart without clients",
    "replica crash",
    "SCRIPT FLUSH",
    "CLIENT KILL",
    "FLUSHALL",
];

/// Replication is asynchronous, so the new master can have a previous owner's key and older records.
const FAILOVER: &[Effect] = &[Stall, Quarantine, LostLocks, LostRecords];
/// Sentinels do not promote a replica that has been disconnected for much longer.
const MAX_LAG: Duration = Duration::from_secs(2);

/// The differences between Sentinel and Cluster.
trait Topology: deployment::Deployment + Sized + 'static {
    const NAME: &str;
    /// The faults that [`inject`](Self::inject) accepts.
    const FAULTS: &[&str];
    /// The effects of a master that loses all its data.
    const DATA_LOSS: &[Effect];

    fn launch() -> Self;

    async fn inject(failover: &Failover<Self>, name: &str, stage: &Stage<'_>);
}

struct Failover<T> {
    topology: Arc<T>,
    ttl: Duration,
    is_sharded: bool,
}

impl<T: Topology> Failover<T> {
    fn new(plan: &Plan) -> Self {
        Self { topology: Arc::new(T::launch()), ttl: plan.ttl, is_sharded: false }
    }

    fn start(plan: &Plan) -> Box<dyn Servers> {
        Box::new(Self::new(plan))
    }

    /// Runs a step that blocks for long, while the schedule goes on delivering tickets and ending pauses.
    async fn unblocked(&self, step: impl FnOnce(&T) + Send + 'static) {
        let topology = Arc::clone(&self.topology);
        spawn_blocking(move || step(&topology)).await.unwrap();
    }

    async fn settle(&self) {
        self.unblocked(T::settle).await;
    }

    /// Fails the master until a majority reports its successor, and returns its index after the fault's
    /// duration. The clients must recover although the old master has not.
    async fn fail_over(&self, stage: &Stage<'_>, fail: impl FnOnce(&Server)) -> usize {
        let (topology, servers) = (&self.topology, self.topology.servers());
        let (old, replicas) = (topology.agreed_master(), topology.replicas());
        let fault = stage.begin(&[0], FAILOVER);
        if stage.dice.chance(50) {
            // The replicas miss the master's last writes.
            for index in &replicas {
                servers[*index].freeze();
            }
            servers[old].command(&["CLIENT", "KILL", "TYPE", "replica"]);
            sleep(stage.dice.up_to(MAX_LAG)).await;
        }
        fail(&servers[old]);
        for index in &replicas {
            servers[*index].thaw();
        }
        topology.set_automatic_failover(&replicas, true);
        self.wait_for_successor(old).await;
        topology.set_automatic_failover(&replicas, false);
        drop(fault);
        let _fault = stage.begin(&[], &[]);
        stage.wait().await;
        old
    }

    async fn wait_for_successor(&self, old: usize) {
        let is_replaced = move |topology: &T| topology.master().is_some_and(|new| new != old);
        self.unblocked(move |topology| wait_for("a failover", || is_replaced(topology))).await;
    }

    /// Starts a killed server other than the master, sometimes at a new address like a rescheduled pod.
    async fn bring_back(&self, stage: &Stage<'_>, index: usize) {
        if stage.dice.chance(30) {
            self.unblocked(move |topology| topology.relocate(index)).await;
        } else {
            self.topology.servers()[index].restart();
        }
        self.settle().await;
    }

    /// Crashes a server other than the master, which must not affect the clients.
    async fn crash_other(&self, stage: &Stage<'_>, index: usize) {
        let _fault = stage.begin(&[], &[]);
        crash(&self.topology.servers()[index]);
        stage.wait().await;
        self.bring_back(stage, index).await;
    }

    /// Restarts the master without its data and without a failover.
    async fn restart_master(&self, stage: &Stage<'_>) {
        let master = self.topology.master_server();
        let _fault = stage.begin(&[0], &[T::DATA_LOSS, &[Stall]].concat());
        crash(master);
        stage.wait().await;
        master.restart();
        self.settle().await;
    }

    async fn inject_any(&self, name: &str, stage: &Stage<'_>) {
        let topology = &self.topology;
        let command = |effects, command: &[&str]| {
            let master = topology.master_server();
            let _fault = stage.begin(&[0], effects);
            let reply = master.command(command);
            assert!(!matches!(reply, Reply::Error(_)), "{command:?}: {reply:?}");
        };
        match name {
            "master crash" => {
                let old = self.fail_over(stage, crash).await;
                self.bring_back(stage, old).await;
            }
            "master pause" => {
                let old = self.fail_over(stage, Server::freeze).await;
                topology.servers()[old].thaw();
                self.settle().await;
            }
            "master restart" => self.restart_master(stage).await,
            "restart without clients" => stage.without_clients(self.restart_master(stage)).await,
            "replica crash" => self.crash_other(stage, stage.dice.pick(&topology.replicas())).await,
            "SCRIPT FLUSH" => command(&[], &["SCRIPT", "FLUSH"]),
            "CLIENT KILL" => {
                command(
                    &[Stall],
                    &["CLIENT", "KILL", "TYPE", stage.dice.pick(&["normal", "pubsub"])],
                );
            }
            "FLUSHALL" => command(T::DATA_LOSS, &["FLUSHALL"]),
            _ => T::inject(self, name, stage).await,
        }
    }
}

/// Kills a server, and deletes the snapshot that a synchronization may have left, so that it restarts empty.
fn crash(server: &Server) {
    let reply = server.command(&["CONFIG", "GET", "dir"]).into_array().pop();
    let directory = reply.and_then(Reply::into_text).unwrap();
    server.kill();
    fs::remove_file(Path::new(&directory).join("dump.rdb")).ok();
}

impl<T: Topology> Deployment for Failover<T> {
    fn profile(&self) -> Profile {
        Profile::new(T::NAME, 1, self.ttl)
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        COMMON_FAULTS.iter().chain(T::FAULTS).map(|name| (*name, Layer::Server)).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        self.inject_any(name, stage).boxed_local()
    }
}

impl<T: Topology> Servers for Failover<T> {
    fn urls(&self, _role: &Role) -> String {
        self.topology.url() + if self.is_sharded { "&shards=3" } else { "" }
    }
}
