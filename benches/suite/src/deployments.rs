//! Compares uncontended locks on Sentinel and Cluster with a standalone server.

use std::slice;

use crate::{
    dataset::{Dataset, OURS},
    locker::{AnyLocker, Kind, TTL},
    measure::{P50, P99, PAIRS, pairs},
    plan::{Plan, in_turn, runtime},
    support::{
        Server,
        deployment::{Cluster, Deployment, Sentinels},
    },
};

pub const NAME: &str = "deployments";
pub const TASKS: [usize; 2] = [1, 64];
pub const PLAIN: &str = "a standalone node";
pub const KINDS: [&str; 2] = ["Sentinel", "Cluster"];

pub fn setting(kind: &str, tasks: usize) -> String {
    format!("{kind}, {tasks} task{}", if tasks == 1 { "" } else { "s" })
}

pub fn run(plan: Plan, data: &mut Dataset) {
    for kind in plan.settings(&KINDS).iter().copied() {
        let (deployment, replicas): (Box<dyn Deployment>, usize) = match kind {
            "Sentinel" => (Box::new(Sentinels::start()), 2),
            _ => (Box::new(Cluster::start()), 1),
        };
        // Give the baseline the same number of replicas, since they compete for CPU.
        let server = Server::start();
        let replicas: Vec<Server> = (0..replicas).map(|_| Server::start()).collect();
        for replica in &replicas {
            replica.command(&["REPLICAOF", "127.0.0.1", &server.port().to_string()]);
        }
        let urls = [(OURS, deployment.url()), (PLAIN, server.url())];
        runtime().block_on(async {
            let mut lockers = Vec::new();
            for (name, url) in urls {
                let locker = AnyLocker::connect(Kind::Ours, &[url], TTL).await.expect("connected");
                lockers.push((name, locker));
            }
            for tasks in plan.settings(&TASKS).iter().copied() {
                alternate(plan, data, NAME, &setting(kind, tasks), tasks, &lockers).await;
            }
            for (_, locker) in lockers {
                locker.shutdown().await;
            }
        });
    }
}

/// Measures the clients in alternating rounds.
pub async fn alternate(
    plan: Plan,
    data: &mut Dataset,
    scenario: &'static str,
    setting: &str,
    tasks: usize,
    lockers: &[(&str, AnyLocker)],
) {
    let groups: Vec<_> =
        lockers.iter().map(|(name, locker)| (*name, slice::from_ref(locker))).collect();
    alternate_groups(plan, data, scenario, setting, tasks, &groups).await;
}

/// Like [`alternate`], but spreads each subject's tasks over a group of clients.
pub async fn alternate_groups(
    plan: Plan,
    data: &mut Dataset,
    scenario: &'static str,
    setting: &str,
    tasks: usize,
    groups: &[(&str, &[AnyLocker])],
) {
    // Disk and replication latency vary, so a stable median needs many rounds.
    for repetition in 0..plan.pick(9, 2) {
        for (name, lockers) in in_turn(groups, repetition) {
            pairs(lockers, tasks, plan.ms(50, 20)).await;
            let seen = pairs(lockers, tasks, plan.ms(400, 50)).await;
            data.add(scenario, setting, P50, name, seen.p50());
            data.add(scenario, setting, P99, name, seen.p99());
            data.add(scenario, setting, PAIRS, name, seen.rate());
        }
    }
}
