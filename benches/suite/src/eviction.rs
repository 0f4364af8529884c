//! Compares uncontended locks on a server that can evict with one that cannot.

use crate::{
    dataset::{Dataset, OURS},
    deployments::{PLAIN, TASKS, alternate, setting},
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, runtime},
    support::Server,
};

pub const NAME: &str = "eviction";
pub const SERVER_ARGUMENTS: [&str; 4] = ["--maxmemory", "1gb", "--maxmemory-policy", POLICY];
const POLICY: &str = "volatile-lru";

pub fn run(plan: Plan, data: &mut Dataset) {
    let evicting = Server::with_args(&SERVER_ARGUMENTS);
    let baseline = Server::start();
    runtime().block_on(async {
        let mut lockers = Vec::new();
        for (name, server) in [(OURS, &evicting), (PLAIN, &baseline)] {
            let locker =
                AnyLocker::connect(Kind::Ours, &[server.url()], TTL).await.expect("connected");
            lockers.push((name, locker));
        }
        for tasks in plan.settings(&TASKS).iter().copied() {
            alternate(plan, data, NAME, &setting(POLICY, tasks), tasks, &lockers).await;
        }
        for (_, locker) in lockers {
            locker.shutdown().await;
        }
    });
}
