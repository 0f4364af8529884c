//! Measures the throughput of uncontended locks on loopback.

use std::time::Duration;

use crate::{
    child::{self, Running},
    cpu,
    dataset::{Dataset, grouped},
    locker::{AnyLocker, Kind, TTL},
    measure::{Seen, pairs},
    plan::{Plan, in_turn, runtime},
    previous,
    support::{Fleet, Server},
};

pub const NAME: &str = "uncontended";

/// Each process has that many clients, and spreads that many tasks evenly over them.
#[derive(Clone, Copy)]
pub struct Load {
    pub nodes: usize,
    pub processes: usize,
    pub clients: usize,
    pub tasks: usize,
}

pub const LOADS: [Load; 7] = [
    Load { nodes: 1, processes: 1, clients: 1, tasks: 64 },
    Load { nodes: 1, processes: 1, clients: 1, tasks: 640 },
    Load { nodes: 1, processes: 1, clients: 50, tasks: 50 },
    Load { nodes: 3, processes: 1, clients: 1, tasks: 64 },
    Load { nodes: 3, processes: 1, clients: 4, tasks: 64 },
    Load { nodes: 3, processes: 1, clients: 4, tasks: 640 },
    Load { nodes: 3, processes: 1, clients: 50, tasks: 50 },
];
pub const KINDS: [Kind; 4] = [Kind::Ours, Kind::Previous, Kind::Acquire, Kind::Rslock];

impl Load {
    pub const fn one_task(nodes: usize) -> Self {
        Self { nodes, processes: 1, clients: 1, tasks: 1 }
    }

    pub fn setting(self) -> String {
        let Self { nodes, clients, tasks, .. } = self;
        [count(nodes, "node"), count(clients, "client"), count(tasks, "task")].join(", ")
    }
}

pub fn count(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", grouped(number), if number == 1 { "" } else { "s" })
}

pub fn setting(nodes: usize, tasks: usize) -> String {
    [count(nodes, "node"), count(tasks, "task")].join(", ")
}

pub fn run(plan: Plan, data: &mut Dataset) {
    for load in plan.settings(&LOADS).iter().copied() {
        let fleet = Fleet::start(load.nodes);
        for order in rounds(plan, &KINDS) {
            compare(plan, data, (NAME, &load.setting()), &fleet, &fleet.urls(), load, &order);
        }
    }
}

/// Returns the order of the implementations in each round.
pub fn rounds(plan: Plan, kinds: &[Kind]) -> impl Iterator<Item = Vec<Kind>> {
    let rounds = match plan {
        Plan::Full => 7,
        Plan::Quick => 5,
        Plan::Smoke => 2,
    };
    (0..rounds).map(|round| in_turn(kinds, round).collect())
}

/// Measures each implementation once, in its own processes.
pub fn compare(
    plan: Plan,
    data: &mut Dataset,
    (scenario, setting): (&'static str, &str),
    fleet: &Fleet,
    urls: &[String],
    load: Load,
    kinds: &[Kind],
) {
    // The warm-up opens connections, loads scripts and grows buffers.
    let (warm_up, time) = match (plan, load.processes * load.tasks) {
        (Plan::Smoke, _) => ("50", "50"),
        (_, 1) => ("50", "250"),
        _ => ("150", "500"),
    };
    let (urls, clients, tasks) = (urls.join(","), load.clients.to_string(), load.tasks.to_string());
    let pids: Vec<u32> = fleet.iter().map(Server::pid).collect();
    for kind in kinds.iter().copied() {
        let Some((program, subject)) = previous::resolve(kind) else { continue };
        data.undisturbed(|data| {
            // Expiring the previous subject's keys would otherwise count against this one.
            fleet.iter().for_each(|server| server.ok(&["FLUSHALL"]));
            let arguments = ["pairs", subject.name(), &urls, &clients, &tasks, warm_up, time];
            let start = |_| Running::start_program(program.clone(), &arguments);
            let mut children: Vec<_> = (0..load.processes).map(start).collect();
            children.iter_mut().for_each(Running::ready);

            let before = cpu::of(&pids);
            children.iter_mut().for_each(Running::go);
            let seen: Vec<_> = children.iter_mut().map(|child| Seen::read(&child.line())).collect();
            let server_cpu = cpu::of(&pids).saturating_sub(before);
            Seen::combined(&seen).note(data, scenario, setting, kind, server_cpu);

            // Wait for the children to release their resources.
            for child in children {
                child.rest();
            }
        });
    }
}

/// Child entry point. For profiling, it also accepts a number of servers to start instead of URLs.
pub fn child_pairs(arguments: &[&str]) {
    let [kind, urls, clients, tasks, warm_up, time] = arguments else { panic!("{arguments:?}") };
    let kind = Kind::named(kind).expect("a kind");
    let [clients, tasks] = [clients, tasks].map(|text| text.parse().expect("a number"));
    let [warm_up, time] =
        [warm_up, time].map(|text| Duration::from_millis(text.parse().expect("milliseconds")));
    let own = urls.parse().ok().map(Fleet::start);
    let urls = match &own {
        Some(fleet) => fleet.urls(),
        None => urls.split(',').map(str::to_owned).collect(),
    };
    runtime().block_on(async {
        let mut lockers = Vec::new();
        for _ in 0..clients {
            lockers.push(AnyLocker::connect(kind, &urls, TTL).await.expect("connected"));
        }
        pairs(&lockers, tasks, warm_up).await;
        child::ready();
        println!("{}", pairs(&lockers, tasks, time).await.line());
        for locker in lockers {
            drop(tokio::time::timeout(Duration::from_secs(1), locker.shutdown()).await);
        }
    });
}
