//! Measures the cost of a lock on Clusters of several sizes, with and without `shards`.

use std::{slice, time::Duration};

use crate::{
    cpu,
    dataset::{Dataset, Metric, OURS},
    deployments::PLAIN,
    locker::{self, AnyLocker, TTL},
    measure::{PAIRS, SERVER_CPU, micros, pairs},
    plan::{Plan, in_turn, runtime},
    support::{
        Server,
        deployment::{Cluster, Deployment},
    },
};

pub const NAME: &str = "sharding";
pub const MASTERS: [usize; 3] = [3, 9, 30];
pub const SHARDS: usize = 9;
pub const UNSHARDED: &str = "without shards";
pub const ONE_SHARD: &str = "one shard";

pub const COMMANDS: Metric = Metric::new("commands per pair", "");
pub const COMMAND_TIME: Metric = Metric::new("command time per pair", "µs");
pub const BUSIEST: Metric = Metric::new("CPU per pair on the busiest server", "µs");
pub const CONNECTIONS: Metric = Metric::new("connections", "");

/// Prefixes of the commands that a client sends, as opposed to those that its scripts run.
const SENT: [&str; 2] = ["cmdstat_eval", "cmdstat_cluster"];
/// The default. The shorter timeout of the tests would multiply the gossip.
const NODE_TIMEOUT_MS: &str = "15000";

/// With the measurement, this outlasts the 2 s after which a new client closes its unused connections.
const WARM_UP: Duration = Duration::from_millis(1_300);

pub fn setting(masters: usize) -> String {
    format!("{masters} masters")
}

pub fn run(plan: Plan, data: &mut Dataset) {
    for masters in plan.settings(&MASTERS).iter().copied() {
        let cluster =
            Cluster::form((0..2 * masters).map(|_| Cluster::node(&[])).collect(), masters);
        for server in cluster.servers() {
            server.ok(&["CONFIG", "SET", "cluster-node-timeout", NODE_TIMEOUT_MS]);
        }
        // The baseline has a replica too, since it competes for CPU.
        let standalone = [Server::start(), Server::start()];
        standalone[1].command(&["REPLICAOF", "127.0.0.1", &standalone[0].port().to_string()]);

        let url = cluster.url();
        let subjects = [
            Subject {
                name: OURS,
                url: format!("{url}&shards={SHARDS}"),
                servers: cluster.servers(),
            },
            Subject { name: ONE_SHARD, url: format!("{url}&shards=1"), servers: cluster.servers() },
            Subject { name: UNSHARDED, url, servers: cluster.servers() },
            Subject { name: PLAIN, url: standalone[0].url(), servers: &standalone },
        ];
        for round in 0..plan.pick(5, 1) {
            for subject in in_turn(&subjects.each_ref(), round) {
                for (metric, sample) in runtime().block_on(subject.measure(plan)) {
                    data.add(NAME, &setting(masters), metric, subject.name, sample);
                }
            }
        }
    }
}

struct Subject<'a> {
    name: &'static str,
    url: String,
    servers: &'a [Server],
}

impl Subject<'_> {
    /// Runs one task on a new client, which is the servers' only one.
    async fn measure(&self, plan: Plan) -> [(Metric, f64); 6] {
        let idle_connections = self.connections();
        let builder = locker::builder(slice::from_ref(&self.url), TTL).key_prefix(self.name);
        let lockers = [AnyLocker::Ours(builder.connect().await.expect("a client"))];
        pairs(&lockers, 1, WARM_UP).await;

        let commands_before = self.command_stat("calls=");
        let time_before = self.command_stat("usec=");
        let cpu_before = self.cpu();
        let seen = pairs(&lockers, 1, plan.ms(1_200, 1_000)).await;
        let used: Vec<_> =
            self.cpu().into_iter().zip(cpu_before).map(|(after, before)| after - before).collect();
        let commands = self.command_stat("calls=") - commands_before;
        let time = self.command_stat("usec=") - time_before;
        let connections = self.connections() - idle_connections;

        let [locker] = lockers;
        locker.shutdown().await;
        [
            (COMMANDS, commands / seen.succeeded()),
            (COMMAND_TIME, time / seen.succeeded()),
            (SERVER_CPU, used.iter().sum::<f64>() / seen.succeeded()),
            (BUSIEST, used.into_iter().fold(0.0, f64::max) / seen.succeeded()),
            (PAIRS, seen.rate()),
            (CONNECTIONS, connections),
        ]
    }

    fn cpu(&self) -> Vec<f64> {
        self.servers.iter().map(|server| micros(cpu::of(&[server.pid()]))).collect()
    }

    /// Sums a field of `INFO commandstats` over all servers, for the commands in `SENT`.
    fn command_stat(&self, field: &str) -> f64 {
        let mut total = 0.0;
        for (command, stats) in self.servers.iter().flat_map(|server| server.info("commandstats")) {
            if SENT.iter().any(|prefix| command.starts_with(prefix)) {
                let value = stats.split(',').find_map(|stat| stat.strip_prefix(field));
                total += value.expect("a known field").parse::<f64>().expect("a number");
            }
        }
        total
    }

    fn connections(&self) -> f64 {
        self.servers.iter().map(Server::clients).sum::<usize>() as f64
    }
}
