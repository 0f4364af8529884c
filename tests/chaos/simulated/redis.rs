//! Simulated Redis servers, which run the production scripts, and their faults.

use std::{cell::Cell, time::Duration};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::{
    Locker,
    conformance::chaos::{
        Deployment,
        Effect::{self, *},
        Layer, Plan, Profile, Setting, Stage,
        workload::Dice,
    },
    sim::{LinkFaults, Persistence, SimClient, SimCluster},
};
use tokio::time::sleep;

use crate::{
    processes::Processes,
    support::timing::{MS, SECOND},
};

pub(crate) const SETTINGS: &[Setting] = &[
    Setting::ShortTtl,
    Setting::ShortTtl,
    Setting::LongTtl,
    Setting::WithoutRenewal,
    Setting::TrustDurability,
];

const SERVER_FAULTS: [&str; 18] = [
    "failover",
    "freeze",
    "crash",
    "rolling restart",
    "restart without clients",
    "restart with short-lived clients",
    "replaced servers",
    "dead node",
    "restart without eviction",
    "flush",
    "script flush",
    "eviction",
    "eviction of any key",
    "rejected writes",
    "clock drift",
    "clock jump",
    "clock set back",
    "fleet admit",
];
const NETWORK_FAULTS: [&str; 7] = [
    "partition",
    "lost requests",
    "lost replies",
    "duplicated requests",
    "slow network",
    "late replies",
    "reset connections",
];

/// The effects of a server that starts without its data.
const EMPTY_START: &[Effect] = &[Stall, Quarantine, LostRecords];

pub(crate) struct Redis {
    pub(crate) cluster: SimCluster,
    pub(crate) processes: Processes,
    plan: Plan,
    persistence: Persistence,
    link: LinkFaults,
    may_evict: bool,
    may_kill: bool,
    is_rejecting: Cell<bool>,
    /// The current master, if the servers are one Sentinel or Cluster deployment.
    master: Cell<Option<usize>>,
}

impl Redis {
    pub(crate) fn new(plan: &Plan) -> Self {
        let dice = Dice::new(plan.seed + 1);
        let master = dice.chance(15).then_some(0);
        let cluster = match master {
            Some(_) => SimCluster::deployment(2, plan.seed),
            None => SimCluster::with_seed(dice.pick(&[1, 1, 1, 3, 3, 3, 3, 4, 5]), plan.seed),
        };
        let is_trusted = plan.setting == Setting::TrustDurability;
        let drawn = dice.pick(&[Persistence::None, Persistence::EverySec, Persistence::Always]);
        let persistence = if is_trusted { Persistence::Always } else { drawn };
        let (may_evict, may_kill) = (dice.chance(30) && !is_trusted, dice.chance(80));
        cluster.send_together(dice.pick(&[1, 8, 128, 128]));
        // With few tokens issued, the real step of 64 would mask a lost counter.
        cluster.count_in_steps(dice.pick(&[1, 1, 3, 64]));
        for node in 0..cluster.len() {
            cluster.set_persistence(node, persistence);
            cluster.allow_client_kill(node, may_kill);
            if may_evict {
                cluster.set_eviction_policy(node, "volatile-lru");
            }
        }
        let (link, nodes) = (LinkFaults::latency(1, dice.pick(&[1, 3, 12])), cluster.len());
        let configure = move |_, client: &SimClient| {
            (0..nodes).for_each(|node| client.set_link(node, link));
            Locker::builder().sim_client(client)
        };
        let processes = Processes::new(&cluster, dice, Box::new(configure));
        Self {
            cluster,
            processes,
            plan: plan.clone(),
            persistence,
            link,
            may_evict,
            may_kill,
            is_rejecting: Cell::default(),
            master: master.into(),
        }
    }

    fn servers(&self, nodes: &[usize]) -> Vec<usize> {
        self.master.get().map_or(nodes.into(), |master| vec![master])
    }

    /// Promotes a replica that lags by a random time. The old master keeps accepting writes.
    async fn fail_over(&self, stage: &Stage<'_>, master: usize) {
        let _fault = stage.begin(&[0], &[Quarantine, LostLocks, LostRecords]);
        self.cluster.replicate_to(1 - master);
        sleep(stage.dice.any_scale_up_to(self.plan.ttl)).await;
        self.cluster.fail_over(1 - master);
        self.master.set(Some(1 - master));
    }

    fn effects_of_a_crash(&self) -> &'static [Effect] {
        match self.persistence {
            Persistence::None => EMPTY_START,
            Persistence::EverySec => &[Stall, Quarantine, LostRecords, LostLocks],
            _ if self.plan.setting == Setting::TrustDurability && self.master.get().is_none() => {
                &[Stall]
            }
            _ => &[Stall, Quarantine],
        }
    }

    async fn crash(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let _fault = stage.begin(nodes, self.effects_of_a_crash());
        let nodes = self.servers(nodes);
        for node in &nodes {
            self.cluster.crash(*node);
        }
        stage.wait().await;
        for node in &nodes {
            self.cluster.restart(*node);
        }
    }

    /// Restarts servers, and then lets no client run for more than a second at a time.
    async fn crash_between_short_runs(&self, stage: &Stage<'_>, nodes: &[usize]) {
        self.crash(stage, nodes).await;
        let _fault = stage.begin(&stage.all_nodes(), &[]);
        for _ in 0..3 {
            stage.without_clients(sleep(stage.dice.up_to(self.plan.ttl))).await;
            sleep(stage.dice.any_scale_up_to(SECOND)).await;
        }
    }

    /// Replaces all servers with empty ones, which at first only a new client reaches.
    async fn replace_servers(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(&stage.all_nodes(), EMPTY_START);
        let servers = self.servers(&stage.all_nodes());
        let clients = self.processes.started.borrow().clone();
        for node in servers.iter().copied() {
            for client in clients.values() {
                client.set_link(node, LinkFaults::partitioned());
            }
            self.cluster.set_persistence(node, Persistence::None);
            self.cluster.crash(node);
            self.cluster.set_persistence(node, self.persistence);
            self.cluster.restart(node);
        }

        stage.replace_victim().await;
        stage.wait().await;
        for node in servers {
            for client in clients.values() {
                client.set_link(node, self.link);
            }
        }
    }

    /// Keeps a node down for long enough to show what accumulates for it.
    async fn lose_node(&self, stage: &Stage<'_>, node: usize) {
        let _fault = stage.begin(&[node], self.effects_of_a_crash());
        self.cluster.crash(node);
        sleep(self.plan.ttl * 15).await;
        self.cluster.restart(node);
    }

    /// Restarts the servers under `noeviction`, and restores their policy after the quarantine.
    async fn suspend_eviction(&self, stage: &Stage<'_>) {
        let servers = self.servers(&stage.all_nodes());
        let fault = stage.begin(&stage.all_nodes(), self.effects_of_a_crash());
        for node in servers.iter().copied() {
            self.cluster.crash(node);
            self.cluster.set_eviction_policy(node, "noeviction");
            self.cluster.restart(node);
        }
        drop(fault);

        sleep(self.plan.ttl + stage.dice.up_to(self.plan.ttl / 2)).await;
        for node in servers.iter().copied() {
            self.cluster.set_eviction_policy(node, "volatile-lru");
        }
        sleep(self.plan.ttl + SECOND * 6).await;

        // The first eviction after the change starts a quarantine, which protects the locks again.
        let _fault = stage.begin(&stage.all_nodes(), &[Quarantine, LostLocks, LostRecords]);
        for node in servers {
            self.cluster.evict(node, |_| false);
        }
        sleep(SECOND * 10).await;
    }

    async fn inject_into_servers(&self, name: &str, stage: &Stage<'_>) {
        let (cluster, dice, nodes) = (&self.cluster, stage.dice, stage.some_nodes());
        let each = |action: &dyn Fn(usize)| self.servers(&nodes).into_iter().for_each(action);
        let once = |effects, action: &dyn Fn(usize)| {
            let _fault = stage.begin(&nodes, effects);
            each(action);
        };
        let step = i64::try_from(stage.duration.as_millis()).unwrap();
        match name {
            "freeze" => {
                let _fault = stage.begin(&nodes, &[Stall]);
                each(&|node| cluster.freeze(node));
                stage.wait().await;
                each(&|node| cluster.thaw(node));
            }
            "crash" => self.crash(stage, &nodes).await,
            "rolling restart" => {
                for node in nodes.iter().take(3) {
                    self.crash(stage, &[*node]).await;
                    sleep(self.plan.ttl * 2 + SECOND * 2).await;
                }
            }
            "restart without clients" => stage.without_clients(self.crash(stage, &nodes)).await,
            "restart with short-lived clients" => {
                self.crash_between_short_runs(stage, &nodes).await;
            }
            "replaced servers" => self.replace_servers(stage).await,
            "dead node" => self.lose_node(stage, nodes[0]).await,
            "restart without eviction" => self.suspend_eviction(stage).await,
            "flush" => once(&[Quarantine, LostRecords], &|node| cluster.flush_all(node)),
            "script flush" | "eviction" => {
                let _fault = stage.begin(&nodes, &[]);
                for _ in 0..10 {
                    each(&|node| match name {
                        "eviction" => cluster.evict(node, |_| dice.chance(50)),
                        _ => cluster.flush_scripts(node),
                    });
                    sleep(dice.up_to(stage.duration / 5)).await;
                }
            }
            "eviction of any key" => {
                once(&[Quarantine, LostRecords, LostLocks], &|node| {
                    cluster.set_eviction_policy(node, "allkeys-lru");
                    cluster.evict(node, |_| dice.chance(50));
                    cluster.set_eviction_policy(node, "volatile-lru");
                });
            }
            "rejected writes" => {
                let _fault = stage.begin(&nodes, &[Stall, Refusal]);
                let error = dice.pick(&[
                    "READONLY You can't write against a read only replica.",
                    "MISCONF Errors writing to the AOF file: No space left on device",
                    "NOPERM this user has no permissions to run this command",
                ]);
                each(&|node| cluster.set_error(node, Some(error)));
                self.is_rejecting.set(true);
                stage.wait().await;
                self.is_rejecting.set(false);
                each(&|node| cluster.set_error(node, None));
            }
            // Together with a client's drift, this stays within the allowance of 1%.
            "clock drift" => {
                once(&[], &|node| cluster.set_clock_rate(node, dice.pick(&[-6_000, 6_000])));
            }
            "clock jump" => once(&[ClockJump], &|node| cluster.jump_clock(node, step)),
            "clock set back" => once(&[ClockSetBack], &|node| cluster.jump_clock(node, -step)),
            "failover" => self.fail_over(stage, self.servers(&nodes)[0]).await,
            _ => self.admit(stage).await,
        }
    }

    /// Runs the command once, or twice with an overlap.
    async fn admit(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(&stage.all_nodes(), &[Quarantine]);
        let admit = async |delay| {
            sleep(delay).await;
            let builder = Locker::builder().sim(&self.cluster).ttl(self.plan.ttl);
            builder.prepare_admit().await.ok()?.apply().await.ok()
        };
        let delays = [Duration::ZERO, stage.dice.any_scale_up_to(self.plan.ttl)];
        futures::future::join_all(delays.into_iter().take(stage.dice.pick(&[1, 2])).map(admit))
            .await;
    }

    async fn inject_into_network(&self, name: &str, stage: &Stage<'_>) {
        let (dice, nodes, mut link) = (stage.dice, stage.some_nodes(), self.link);
        let percent = dice.pick(&[20, 60, 100]);
        let mut effects = vec![Stall];
        match name {
            "partition" => {
                (link.block_requests, link.block_replies) =
                    dice.pick(&[(true, true), (true, false), (false, true)]);
            }
            "lost requests" => link.lose_request = percent,
            "lost replies" => link.lose_reply = percent,
            "duplicated requests" => {
                (link.duplicate_request, link.duplicate_delay_ms) =
                    (percent, dice.pick(&[0, 50, 4_000]));
                effects.extend([Reordering, RevivedTickets]);
            }
            "slow network" => {
                let slowest_ms = dice.pick(&[40, 140]);
                link.latency_ms = (1, slowest_ms);
                // A reply is late after a round trip of 200 ms.
                effects = if slowest_ms > 100 { vec![Latency, LateReplies] } else { vec![Latency] };
            }
            _ => link.latency_ms = (1, dice.pick(&[600, 3_000])),
        }
        effects.extend((name == "late replies").then_some(LateReplies));
        effects.extend((name.starts_with("lost") && percent < 100).then_some(Intermittent));
        // Without `CLIENT KILL`, the requests of an old connection can follow those of the next.
        effects.extend((!self.may_kill).then_some(Reordering));
        let (is_aimed, started) = (dice.chance(60), self.processes.started.borrow().clone());
        let clients = started.iter().filter(|(id, _)| !is_aimed || **id == stage.victim);
        let servers = self.servers(&nodes);
        let links: Vec<_> =
            clients.flat_map(|(_, c)| servers.iter().map(move |n| (c, *n))).collect();
        let begin = if is_aimed { Stage::begin_for_victim } else { Stage::begin };
        let _fault = begin(stage, &nodes, &effects);
        for (client, node) in &links {
            client.set_link(*node, link);
        }
        if name == "reset connections" {
            for _ in 0..2 {
                sleep(dice.up_to(MS(200))).await;
                for (client, node) in &links {
                    client.reset_link(*node);
                }
            }
        } else {
            stage.wait().await;
        }
        for (client, node) in &links {
            client.set_link(*node, self.link);
        }
        // Messages that are under way keep their delay, and a lost one shows at the reply timeout.
        let is_lossy = name.starts_with("lost") || name == "duplicated requests";
        sleep(if is_lossy { SECOND * 2 } else { MS(link.latency_ms.1 * 2) }).await;
    }
}

impl Deployment for Redis {
    fn profile(&self) -> Profile {
        let nodes = self.master.get().map_or(self.cluster.len(), |_| 1);
        let profile = Profile::new("simulated Redis", nodes, self.plan.ttl);
        Profile { is_virtual: true, quarantine: self.plan.ttl.mul_f64(1.02), ..profile }
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        let servers = SERVER_FAULTS.into_iter().filter(|name| match *name {
            "failover" => self.master.get().is_some(),
            // More recipes would make this long fault expensive.
            "dead node" => self.cluster.len() > 2 && self.plan.recipes.len() <= 2,
            name => self.may_evict || !name.contains("eviction"),
        });
        let network = NETWORK_FAULTS.map(|name| (name, Layer::Network));
        servers.map(|name| (name, Layer::Server)).chain(network).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        if NETWORK_FAULTS.contains(&name) {
            self.inject_into_network(name, stage).boxed_local()
        } else {
            self.inject_into_servers(name, stage).boxed_local()
        }
    }

    fn requests(&self) -> Option<u64> {
        // A link that loses single messages causes reconnections at a rate that TCP never would.
        Some(if self.is_rejecting.get() { self.cluster.operations() } else { 0 })
    }
}
