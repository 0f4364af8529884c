//! Random pairs of node lists in a rolling deployment, beside slow and restarting servers.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use quorumlock::{
    LockGuard, Locker,
    sim::{LinkFaults, Persistence, SimClient, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::{sync::oneshot, time::sleep};

use super::node_list::{MARKER, NODES};
use crate::{
    fixture::seeded_cluster,
    support::{
        seeds::{for_each_seed, number, short_or_long},
        timing::{MS, SECS},
    },
};

const TICK: Duration = Duration::from_millis(250);
const TICKS: u32 = 200;
/// A client inspects a server that has been reachable for this long.
const SEEN_AFTER: Duration = Duration::from_secs(4);
/// The quarantine of empty servers, during which a client must watch for another list.
const WATCH: Duration = Duration::from_secs(10);

type List = Vec<(&'static str, usize)>;

fn random_list(random: &mut StdRng) -> List {
    let length = [1, 1, 2, 3, 3, 3, 5, 7][random.random_range(0..8)];
    // Short lists mostly overlap.
    let mut nodes = NODES[..NODES.len().min(length + 2)].to_vec();
    nodes.shuffle(random);
    nodes.truncate(length);
    nodes.sort_unstable();
    nodes
}

#[derive(Clone, Copy)]
struct Settings {
    ttl: Duration,
    is_existing: bool,
}

/// A process that waits for the lock, and keeps it.
struct Replica {
    process: SimClient,
    locker: Locker,
    started: Duration,
    granted: oneshot::Receiver<LockGuard>,
    guard: Option<LockGuard>,
}

impl Replica {
    fn start(cluster: &SimCluster, list: &List, settings: Settings) -> Self {
        let process = cluster.client().with_list(list);
        let builder =
            Locker::builder().sim_client(&process).ttl(settings.ttl).wait_timeout(SECS(600));
        let builder = if settings.is_existing { builder.existing_fleet() } else { builder };
        let locker = builder.connect_lazy().unwrap();

        let (grant, granted) = oneshot::channel();
        let own = process.clone();
        let waiter = locker.clone();
        tokio::spawn(async move {
            if let Some(Ok(guard)) = own.run(waiter.acquire("r")).await {
                grant.send(guard).ok();
            }
        });
        Self { process, locker, started: cluster.now(), granted, guard: None }
    }

    fn sees_another_list(&self) -> bool {
        let nodes = self.locker.nodes();
        nodes.iter().any(|node| node.state.to_string().contains("belongs to a different node list"))
    }

    fn holds(&mut self) -> bool {
        if let Ok(guard) = self.granted.try_recv() {
            self.guard = Some(guard);
        }
        self.guard.as_ref().is_some_and(|guard| !guard.is_lost())
    }
}

/// A server that is in both lists, as the current new replica can find it.
#[derive(Default)]
struct Shared {
    node: usize,
    is_cut_off: bool,
    /// For how long it has been reachable with the old list's marker.
    visible_for: Duration,
    /// Whether it has been visible for long enough since it last lost its data.
    was_seen: bool,
}

struct Rollout {
    cluster: SimCluster,
    random: StdRng,
    old_list: List,
    new_list: List,
    settings: Settings,
    shared: Vec<Shared>,
    new: Replica,
    /// Whether the new list has had an admitted node.
    is_admitted: bool,
    /// Whether the replica that admitted it could have seen the old list.
    was_detectable: bool,
    /// Until when the current replica must refuse, because it has reported the old list itself.
    refuses_until: Duration,
}

fn has_marker(cluster: &SimCluster, node: usize, list: &List, state: &str) -> bool {
    let names: Vec<_> = list.iter().map(|(name, _)| *name).collect();
    let members = format!("\nmembers: {}\n", names.join(","));
    let keys = cluster.keys(node);
    keys.get(MARKER).is_some_and(|marker| marker.contains(&members) && marker.contains(state))
}

impl Rollout {
    /// Until the first admission, a replica often exits early, and leaves its markers.
    fn restart_replica(&mut self) {
        self.new.process.kill();
        self.new = Replica::start(&self.cluster, &self.new_list, self.settings);
        self.refuses_until = Duration::ZERO;
        for server in &mut self.shared {
            let is_cut_off = self.random.random_bool(0.6);
            *server = Shared { node: server.node, is_cut_off, ..Shared::default() };
            if is_cut_off {
                self.new.process.set_link(server.node, LinkFaults::partitioned());
            }
        }
    }

    fn inject_faults(&mut self) {
        let Self { cluster, random, .. } = self;
        for server in &mut self.shared {
            if random.random_bool(if server.is_cut_off { 0.04 } else { 0.005 }) {
                server.is_cut_off = !server.is_cut_off;
                let slow = LinkFaults::latency(1, random.random_range(1..60));
                let link = if server.is_cut_off { LinkFaults::partitioned() } else { slow };
                self.new.process.set_link(server.node, link);
            }
        }

        for node in 0..NODES.len() {
            if cluster.is_up(node) && random.random_bool(0.003) {
                cluster.crash(node);
            } else if !cluster.is_up(node) && random.random_bool(0.1) {
                cluster.restart(node);
            }
        }
        if !self.is_admitted && self.random.random_bool(0.015) {
            self.restart_replica();
        }
    }

    fn observe(&mut self) {
        let Self { cluster, old_list, new_list, .. } = self;
        let is_watching = !self.is_admitted || cluster.now() < self.new.started + WATCH;
        if !is_watching {
            return;
        }

        // An old list with a quorum of its own needs no shared server, so their data loss excuses nothing.
        let has_own_quorum = 2 * self.shared.len() < old_list.len();
        for server in &mut self.shared {
            let is_up = cluster.is_up(server.node);
            let is_old = is_up && has_marker(cluster, server.node, old_list, "");
            let is_visible = is_old && !server.is_cut_off;
            server.visible_for =
                if is_visible { server.visible_for + TICK } else { Duration::ZERO };
            server.was_seen |= server.visible_for >= SEEN_AFTER;
            if is_up && !is_old && !has_own_quorum {
                server.was_seen = false;
            }
        }

        self.was_detectable = self.shared.iter().any(|server| server.was_seen);
        let is_admitted = |node| has_marker(cluster, node, new_list, "state: admitted");
        let has_admitted_node = new_list.iter().any(|(_, node)| is_admitted(*node));
        if !self.is_admitted && has_admitted_node {
            assert!(
                cluster.now() >= self.refuses_until,
                "admitted {new_list:?} beside {old_list:?}"
            );
        } else if !self.is_admitted && self.new.sees_another_list() {
            self.refuses_until = cluster.now() + WATCH;
        }
        self.is_admitted |= has_admitted_node;
    }
}

/// Returns whether replicas of lists that share a server held the lock at once. Panics if the new one could have known.
async fn roll_out(seed: u64) -> bool {
    let mut random = StdRng::seed_from_u64(seed);
    let cluster = seeded_cluster(NODES.len(), seed);
    for node in (0..NODES.len()).filter(|_| random.random_bool(0.5)) {
        cluster.set_persistence(node, Persistence::Always);
    }
    let old_list = random_list(&mut random);
    let mut lists = std::iter::repeat_with(|| random_list(&mut random));
    let new_list = lists.find(|list| *list != old_list).unwrap();

    let ttl = SECS([2, 10][random.random_range(0..2)]);
    let mut old = Replica::start(&cluster, &old_list, Settings { ttl, is_existing: false });
    while !old.holds() {
        sleep(MS(100)).await;
    }

    let settings = Settings { ttl, is_existing: random.random_bool(0.5) };
    let shared = new_list.iter().filter(|node| old_list.contains(node));
    let shared = shared.map(|(_, node)| Shared { node: *node, ..Shared::default() }).collect();
    let new = Replica::start(&cluster, &new_list, settings);
    let mut rollout = Rollout {
        cluster,
        random,
        old_list,
        new_list,
        settings,
        shared,
        new,
        is_admitted: false,
        was_detectable: false,
        refuses_until: Duration::ZERO,
    };
    rollout.restart_replica();

    let mut has_overlap = false;
    for _ in 0..TICKS {
        rollout.inject_faults();
        sleep(TICK).await;
        rollout.observe();
        has_overlap |= rollout.new.holds() && old.holds();
    }
    let Rollout { old_list, new_list, was_detectable, shared, .. } = rollout;
    assert!(!(has_overlap && was_detectable), "FROM={seed} RUNS=1: {old_list:?} to {new_list:?}");
    has_overlap && !shared.is_empty()
}

#[test]
#[ignore = "slow"]
fn two_holders_need_a_change_that_the_new_client_cannot_see() {
    let runs = number("RUNS").unwrap_or(short_or_long(40, 2_000));
    let overlaps = AtomicU32::new(0);
    for_each_seed(number("FROM").unwrap_or(0), runs, |seed| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        overlaps.fetch_add(runtime.block_on(roll_out(seed)).into(), Ordering::Relaxed);
    });

    // The control: the search does find the overlaps that no client can prevent.
    let overlaps = overlaps.into_inner();
    println!("{overlaps} of {runs} rollouts had two holders behind an unseen shared server");
    assert!(overlaps > 0 || runs < 40);
}
