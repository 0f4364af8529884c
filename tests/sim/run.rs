//! Runs a schedule and checks the outcome.

use std::{fmt::Write as _, time::Duration};

use quorumlock::{
    Locker, NodeState,
    sim::{BrokenAssumption, LinkFaults, SimClient, SimCluster, history::double_holds},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    history::{Assumes, History, Violation, decreasing_tokens, tokens_out_of_order},
    plan::{BATCHED_SEEDS, Fault, Plan},
    recipe::{Recipe, implied_holds},
    workload::Workload,
};

/// The outcome of a schedule.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// Invariant violations, which fail the test.
    pub(crate) violations: Vec<String>,
    /// Violations explained by a previously broken assumption.
    pub(crate) expected: Vec<String>,
    pub(crate) broken: Vec<BrokenAssumption>,
    pub(crate) acquired: usize,
    /// How many fencing tokens were issued.
    pub(crate) tokens: usize,
    pub(crate) operations: u64,
    pub(crate) trace: String,
}

/// The time limit for removing unowned keys after the last fault.
const CLEAN_WITHIN: Duration = Duration::from_secs(1);
/// The time without a reply after which a client reconnects, according to the guarantees.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time to detect data loss on an idle node.
const MAX_INSPECTION_INTERVAL: Duration = Duration::from_secs(6);
/// An upper bound on any operation, regardless of faults.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run(plan: &Plan, with_trace: bool) -> Report {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(async { Schedule::new(plan, with_trace).execute().await })
}

struct Schedule<'a> {
    plan: &'a Plan,
    cluster: SimCluster,
    clients: Vec<SimClient>,
    killed: Vec<Option<Duration>>,
    history: History,
}

impl<'a> Schedule<'a> {
    fn new(plan: &'a Plan, with_trace: bool) -> Self {
        let cluster = SimCluster::with_seed(plan.masters, plan.seed);
        if plan.seed >= BATCHED_SEEDS {
            cluster.send_together(8);
        }
        // Prefer small counter steps: with few tokens issued, a step of 64 would mask data loss.
        cluster.count_in_steps(match plan.seed % 4 {
            0 | 1 => 1,
            2 => 3,
            _ => 64,
        });
        (0..plan.masters).for_each(|node| cluster.allow_client_kill(node, plan.may_kill()));
        if with_trace {
            cluster.start_trace();
        }
        (0..plan.masters).for_each(|node| cluster.set_persistence(node, plan.persistence));
        let clients = plan.clients.iter().map(|client| cluster.client_with_clock(client.ppm));
        let clients: Vec<SimClient> = clients.collect();
        for (client, plan) in clients.iter().zip(&plan.clients) {
            (0..cluster.len()).for_each(|node| client.set_link(node, plan.healthy_link()));
        }
        let killed = vec![None; clients.len()];
        Self { plan, cluster, clients, killed, history: History::default() }
    }

    async fn execute(mut self) -> Report {
        if self.plan.is_bootstrapped {
            self.bootstrap().await;
        }
        let mut workloads = Vec::new();
        for (number, (client, plan)) in self.clients.iter().zip(&self.plan.clients).enumerate() {
            let workload = Workload {
                number,
                plan: plan.clone(),
                cluster: self.cluster.clone(),
                client: client.clone(),
                history: self.history.clone(),
                recipe: Recipe::of_seed(self.plan.seed),
                masters: self.plan.masters,
                max_ttl: Duration::from_millis(self.plan.max_ttl_ms),
                fence_idle: Duration::from_millis(self.plan.fence_idle_ms),
                has_late_duplicates: self.plan.has_late_duplicates(),
            };
            let client = client.clone();
            workloads.push(tokio::spawn(async move { client.run(workload.run()).await }));
        }
        let start = Instant::now();
        for (at, fault) in &self.plan.faults {
            sleep_until(start + Duration::from_millis(*at)).await;
            self.apply(fault);
        }
        self.heal();
        let mut lockers = Vec::new();
        for (number, workload) in workloads.into_iter().enumerate() {
            match timeout(HANG_TIMEOUT, workload).await {
                Ok(ended) => {
                    lockers.extend(ended.expect("no panic").flatten().map(|r| (number, r)));
                }
                Err(_) => self.violation(format!("c{number} hangs")),
            }
        }
        // Excludes the clients of killed processes.
        let lockers: Vec<Locker> = lockers
            .into_iter()
            .filter(|(client, _)| self.killed[*client].is_none())
            .map(|(_, r)| r)
            .collect();
        self.check_residue(&lockers).await;
        self.check_progress(&lockers).await;
        self.report()
    }

    /// Bootstraps the fleet with a temporary client.
    async fn bootstrap(&self) {
        let builder = match self.plan.seed % 3 {
            0 => Locker::builder(),
            1 => Locker::builder().existing_fleet(),
            _ => Locker::builder().new_fleet(),
        };
        let max_ttl = Duration::from_millis(self.plan.max_ttl_ms);
        let builder = builder.ttl(max_ttl).max_ttl(max_ttl).sim(&self.cluster);
        let first_client = builder.connect().await.expect("a new fleet");
        first_client.acquire("bootstrap").await.expect("a lock").release().await.expect("released");
        first_client.shutdown().await;
        // Waits for the markers to be persisted.
        sleep(Duration::from_secs(2)).await;
    }

    fn apply(&mut self, fault: &Fault) {
        let cluster = &self.cluster;
        match fault {
            Fault::Freeze(node) => cluster.freeze(*node),
            Fault::Thaw(node) => cluster.thaw(*node),
            Fault::Crash(node) => cluster.crash(*node),
            Fault::Restart(node) => cluster.restart(*node),
            Fault::Link { client, node, faults } => self.clients[*client].set_link(*node, *faults),
            Fault::Reset { client, node } => self.clients[*client].reset_link(*node),
            Fault::Pause(client) => self.history.pause(*client, &self.clients[*client]),
            Fault::Resume(client) => self.clients[*client].resume(),
            Fault::Kill(client) => {
                self.clients[*client].kill();
                self.killed[*client].get_or_insert(cluster.now());
            }
            Fault::FlushScripts(node) => cluster.flush_scripts(*node),
            Fault::ClockRate { node, ppm } => cluster.set_clock_rate(*node, *ppm),
            Fault::ClockJump { node, ms } => cluster.jump_clock(*node, *ms),
            Fault::FlushAll(node) => cluster.flush_all(*node),
            Fault::Deny { node, command } => cluster.deny_command(*node, command),
            Fault::DeleteKeys(node) => {
                for key in cluster.keys(*node).into_keys() {
                    cluster.delete_key(*node, &key);
                }
            }
        }
    }

    /// Ends all faults.
    fn heal(&self) {
        self.cluster.note(|| "everything is healed".to_owned());
        for node in 0..self.plan.masters {
            self.cluster.thaw(node);
            self.cluster.restart(node);
            for client in &self.clients {
                client.set_link(node, LinkFaults::default());
            }
        }
        self.clients.iter().for_each(SimClient::resume);
    }

    /// Checks that live clients' keys are gone within a second, and dead clients' keys within the
    /// TTL.
    async fn check_residue(&self, survivors: &[Locker]) {
        sleep(CLEAN_WITHIN).await;
        let pending =
            || survivors.iter().flat_map(Locker::nodes).find(|node| node.owed_releases > 0);
        // A client that is copying job records releases a lock of its own.
        for _ in (0..10).take_while(|_| pending().is_some()) {
            sleep(Duration::from_millis(1)).await;
        }
        // Releases wait for the inspection that reloads the scripts. If that request is lost together with
        // the last probe, only the reply timeout replaces the connection.
        if self.plan.may_lose_a_script_reload() && pending().is_some() {
            sleep(REPLY_TIMEOUT).await;
        }
        if let Some(status) = pending() {
            self.violation(format!("not recovered: {status:?}"));
        }
        let has_pending_releases = self.history.log(|log| log.has_pending_releases);
        if self.killed.iter().all(Option::is_none) && !has_pending_releases && self.plan.may_kill()
        {
            // A duplicated acquire can be refused and then granted without the client knowing.
            let without_duplicates =
                (0..self.plan.masters).filter(|node| !self.plan.doubles(*node));
            without_duplicates.for_each(|node| {
                self.check_empty(node, "a second after the end", Assumes::DurableNode(node), true);
            });
        }
        sleep(MAX_INSPECTION_INTERVAL + Duration::from_millis(self.plan.max_ttl_ms) * 2).await;
        for status in survivors.iter().flat_map(Locker::nodes) {
            if status.state != NodeState::Voting {
                self.violation(format!("not admitted again: {status:?}"));
            }
        }
        for node in 0..self.plan.masters {
            self.check_empty(node, "after the longest ttl", Assumes::MonotonicClock(node), false);
        }
    }

    fn check_empty(&self, node: usize, when: &str, assumes: Assumes, allows_detached: bool) {
        let mut keys = self.cluster.keys(node);
        keys.retain(|key, value| {
            key.contains(":lock:") && !(allows_detached && value.ends_with("@detached lock"))
        });
        if !keys.is_empty() {
            let what = format!("residue on n{node} {when}: {keys:?}");
            self.history.violation(&self.cluster, assumes, what);
        }
    }

    /// Checks that a single attempt succeeds on a healthy, uncontended fleet.
    async fn check_progress(&self, survivors: &[Locker]) {
        for locker in survivors {
            match locker.try_acquire_fenced("progress").await {
                Ok(guard) => {
                    if let Err(error) = guard.release().await {
                        self.violation(format!("no progress in release: {error}"));
                    }
                }
                Err(error) => self.violation(format!("no progress: {error}")),
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn violation(&self, what: String) {
        self.history.violation(&self.cluster, Assumes::Nothing, what);
    }

    fn report(self) -> Report {
        let broken = self.cluster.broken_assumptions();
        let mut report = Report { operations: self.cluster.operations(), ..Report::default() };
        let mut holds = self.history.log(|log| std::mem::take(&mut log.holds));
        report.acquired = holds.len();
        for hold in &mut holds {
            if let Some(death) = self.killed[hold.client] {
                hold.until = hold.until.min(death);
            }
        }
        holds.extend(implied_holds(&holds));
        let mut found = self.history.log(|log| std::mem::take(&mut log.violations));
        found.extend(double_holds(&holds).into_iter().map(|double| Violation {
            at: double.second.from,
            what: format!("two holders: {:?} and {:?}", double.first, double.second),
            assumes: Assumes::ClocksAndKeysIntact,
        }));
        let tokens = self.history.log(|log| std::mem::take(&mut log.tokens));
        report.tokens = tokens.len();
        found.extend(tokens_out_of_order(&tokens).into_iter().map(|(first, second)| Violation {
            at: second.returned,
            what: format!("tokens out of order: {first:?} and {second:?}"),
            assumes: Assumes::DataOrClocksIntact,
        }));
        found.extend(decreasing_tokens(&tokens).into_iter().map(|(first, second)| Violation {
            at: second.returned,
            what: format!("a later holder has a smaller token: {first:?} and {second:?}"),
            assumes: Assumes::ClocksAndKeysIntact,
        }));
        for Violation { at, what, assumes } in found {
            let mut before = broken.iter().filter(|b| b.at <= at);
            let excused = if matches!(assumes, Assumes::DataOrClocksIntact) {
                let has_lost_data = before.clone().any(|b| b.what != "a clock jumped");
                has_lost_data && before.any(|b| b.what != "a node forgot")
            } else {
                before.any(|b| assumes.is_broken_by(b))
            };
            let list = if excused { &mut report.expected } else { &mut report.violations };
            list.push(what);
        }
        report.trace = self.cluster.take_trace();
        for violation in &report.violations {
            writeln!(report.trace, "VIOLATION {violation}").unwrap();
        }
        report.broken = broken;
        report
    }
}
