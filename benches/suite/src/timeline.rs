//! Records acquisitions while one node is killed and restarts without its data.

use std::{
    thread,
    time::{Duration, Instant},
};

use quorumlock::NodeState;
use tokio::time::{MissedTickBehavior, interval, timeout_at};

use crate::{
    dataset::{Dataset, Metric},
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, runtime},
    support::Fleet,
    uncontended::count,
};

pub const NAME: &str = "timeline";
/// Has one sample per `BUCKET` instead of one per round.
pub const RATE: Metric = Metric::new("acquisitions/s over time", "");
pub const GAP: Metric = Metric::new("longest gap between acquisitions", "s");
/// The first and the last time at which the client reported the restarted node as quarantined.
pub const QUARANTINE: Metric = Metric::new("quarantine", "s");

pub const BUCKET: Duration = Duration::from_millis(250);
pub const KILL: Duration = Duration::from_secs(2);
pub const RESTART: Duration = Duration::from_secs(5);
pub const END: Duration = Duration::from_secs(20);
pub const CELLS: [(Kind, usize); 5] =
    [(Kind::Ours, 1), (Kind::Ours, 3), (Kind::Ours, 5), (Kind::Rslock, 1), (Kind::Rslock, 3)];

/// The load is light enough for all clients to run at once, each on its own servers.
pub const PERIOD: Duration = Duration::from_millis(10);

pub fn run(_: Plan, data: &mut Dataset) {
    let runtime = runtime();
    let clients = CELLS.map(|(kind, nodes)| {
        let fleet = Fleet::start(nodes);
        (runtime.block_on(connect(kind, &fleet.urls())), fleet)
    });
    let started = Instant::now();
    let tasks =
        clients.each_ref().map(|(locker, _)| runtime.spawn(acquisitions(locker.clone(), started)));
    let quarantines =
        clients.each_ref().map(|(locker, _)| runtime.spawn(quarantine(locker.clone(), started)));
    thread::scope(|scope| {
        for (_, fleet) in &clients {
            scope.spawn(move || {
                thread::sleep(KILL.saturating_sub(started.elapsed()));
                fleet[0].kill();
                thread::sleep(RESTART.saturating_sub(started.elapsed()));
                fleet[0].restart();
            });
        }
    });
    for ((kind, nodes), task) in CELLS.into_iter().zip(quarantines) {
        let setting = &count(nodes, "node");
        let times = runtime.block_on(task).expect("no panic");
        for time in times.first().into_iter().chain(times.last()) {
            data.add(NAME, setting, QUARANTINE, kind, time.as_secs_f64());
        }
    }
    for ((kind, nodes), task) in CELLS.into_iter().zip(tasks) {
        let setting = &count(nodes, "node");
        let times = runtime.block_on(task).expect("no panic");
        let bucket = |time: Duration| time.as_millis() / BUCKET.as_millis();
        for index in 0..bucket(END) {
            let grants = times.iter().filter(|time| bucket(**time) == index).count();
            data.add(NAME, setting, RATE, kind, grants as f64 / BUCKET.as_secs_f64());
        }
        let edges = [vec![Duration::ZERO], times, vec![END]].concat();
        let gap = edges.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
        data.add(NAME, setting, GAP, kind, gap.unwrap_or(END).as_secs_f64());
    }
}

async fn connect(kind: Kind, urls: &[String]) -> AnyLocker {
    let locker = AnyLocker::connect(kind, urls, TTL).await.expect("a client");
    if kind != Kind::Ours {
        return locker;
    }
    // That client only bootstraps the fleet: its `new_fleet()` could skip the quarantine.
    locker.shutdown().await;
    AnyLocker::Ours(quorumlock::Locker::open(&urls.join(",")).await.expect("a client"))
}

/// Returns the time of each acquisition. Each uses a new name, so a failed release blocks nothing.
async fn acquisitions(locker: AnyLocker, started: Instant) -> Vec<Duration> {
    let mut times = Vec::new();
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let work = async {
        for turn in 0..u64::MAX {
            ticks.tick().await;
            if locker.pair(&format!("lock-{turn}")).await.is_ok() {
                times.push(started.elapsed());
            }
        }
    };
    timeout_at((started + END).into(), work).await.ok();
    times
}

/// Returns the times at which a node was quarantined.
async fn quarantine(locker: AnyLocker, started: Instant) -> Vec<Duration> {
    let mut times = Vec::new();
    let AnyLocker::Ours(locker) = locker else { return times };
    let mut ticks = interval(PERIOD);
    while started.elapsed() < END {
        ticks.tick().await;
        if locker.nodes().iter().any(|node| matches!(node.state, NodeState::Quarantined { .. })) {
            times.push(started.elapsed());
        }
    }
    times
}
