//! Measures the time until simultaneous readers all hold one lock, on a slow network.

use std::{
    process,
    time::{Duration, Instant},
};

use quorumlock::Locker;
use tokio::task::JoinSet;

use super::{NAME, NODES};
use crate::{
    child::Running,
    dataset::{Dataset, Metric},
    delay::Network,
    locker::{self, Kind, TTL},
    plan::{Plan, runtime},
    previous, shared,
    uncontended::{count, rounds},
};

/// The child mode that selects [`child`].
pub const MODE: &str = "enter";
pub const TIME: Metric = Metric::new("time to enter", "ms");

/// The most readers that 0.2.0 admits.
const READERS: usize = 64;
const ROUND_TRIP_MS: u64 = 10;
const CLIENTS: [usize; 2] = [1, 8];
const KINDS: [Kind; 2] = [Kind::Ours, Kind::Previous];

pub fn run(plan: Plan, data: &mut Dataset) {
    for nodes in plan.settings(&NODES).iter().copied() {
        let network = Network::start(&vec![ROUND_TRIP_MS; nodes]);
        data.undisturbed(|_| {
            network.calibrate();
        });
        let urls = network.urls().join(",");

        for clients in plan.settings(&CLIENTS).iter().copied() {
            let row = [count(nodes, "node"), count(clients, "client")].join(", ");
            for kind in rounds(plan, &KINDS).flatten() {
                let Some((program, _)) = previous::resolve(kind) else { continue };
                data.undisturbed(|data| {
                    let arguments = [MODE, &urls, &clients.to_string()];
                    let mut child = Running::start_program(program.clone(), &arguments);
                    data.add(NAME, &row, TIME, kind, child.line().parse().expect("milliseconds"));
                    child.rest();
                });
            }
        }
    }
}

/// Child entry point. Prints the time in milliseconds.
pub fn child(arguments: &[&str]) {
    let [urls, clients] = arguments else { panic!("{arguments:?}") };
    let urls: Vec<_> = urls.split(',').map(str::to_owned).collect();
    let clients: usize = clients.parse().expect("a number");
    runtime().block_on(async {
        let mut lockers = Vec::new();
        for _ in 0..clients {
            let locker = locker::open(Kind::Ours, &urls, TTL).await.expect("connected");
            // The warm-up opens connections and loads scripts.
            shared::run(&locker, "warmup").await.expect("a free lock");
            lockers.push(locker);
        }

        let time = enter(&lockers, &format!("catalog:{}", process::id())).await;
        println!("{}", time.as_secs_f64() * 1e3);
        for locker in lockers {
            locker.shutdown().await;
        }
    });
}

/// Spreads the readers evenly over the clients, and returns the time until the last one has entered.
async fn enter(lockers: &[Locker], name: &str) -> Duration {
    let started = Instant::now();
    let mut readers = JoinSet::new();
    for locker in lockers.iter().cycle().take(READERS) {
        let locker = locker.clone();
        let name = name.to_owned();
        readers.spawn(async move { shared::acquire(&locker, &name).await.expect("a reader") });
    }
    let _guards = readers.join_all().await;
    started.elapsed()
}
