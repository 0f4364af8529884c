//! Measures locks with the round-trip times found between availability zones.

use crate::{
    contention::Contest,
    dataset::{Dataset, Metric, OURS},
    delay::Network,
    locker::Kind,
    plan::{Plan, in_turn},
    uncontended::{Load, compare, count, rounds, setting},
};

pub const NAME: &str = "network";
pub const ERROR: Metric = Metric::new("largest round-trip error", "%");
pub const NODES: [usize; 3] = [1, 3, 5];
pub const TASKS: [usize; 3] = [1, 64, 640];
pub const UNEVEN: &str = "3 nodes at 1, 2 and 4 ms, 1 task";

const CONTENDERS: usize = 10;
const PROCESSES: usize = 50;
const KINDS: [Kind; 6] =
    [Kind::Ours, Kind::Previous, Kind::Dropped, Kind::Acquire, Kind::Rslock, Kind::Counted];
const CONTENDING_KINDS: [Kind; 2] = [Kind::Ours, Kind::Rslock];

pub fn contended(nodes: usize) -> String {
    format!("{}, {CONTENDERS} clients, one lock", count(nodes, "node"))
}

pub fn run(plan: Plan, data: &mut Dataset) {
    let networks: Vec<_> =
        plan.settings(&NODES).iter().map(|nodes| Network::start(&vec![1; *nodes])).collect();
    let uneven = Network::start(&[1, 2, 4]);

    // Each round covers all settings, because the report also compares them with each other.
    for (round, order) in rounds(plan, &KINDS).enumerate() {
        for network in &networks {
            let nodes = network.fleet.len();
            for tasks in plan.settings(&TASKS).iter().copied() {
                let load = Load { tasks, ..Load::one_task(nodes) };
                pairs(plan, data, &setting(nodes, tasks), network, load, &order);
            }

            // The usual shape in production.
            if nodes <= 3 {
                let row =
                    format!("{}, {PROCESSES} processes with 1 task each", count(nodes, "node"));
                let load = Load { processes: PROCESSES, ..Load::one_task(nodes) };
                pairs(plan, data, &row, network, load, &order);
            }
        }
        pairs(plan, data, UNEVEN, &uneven, Load::one_task(3), &order);

        for network in &networks {
            let row = contended(network.fleet.len());
            calibrate(data, &row, network);
            for kind in in_turn(&CONTENDING_KINDS, round) {
                let contest = Contest::new(plan, kind, CONTENDERS, 1);
                contest.measure(data, (NAME, &row), &network.fleet, &network.urls());
            }
        }
    }
}

fn pairs(plan: Plan, data: &mut Dataset, row: &str, network: &Network, load: Load, kinds: &[Kind]) {
    calibrate(data, row, network);
    compare(plan, data, (NAME, row), &network.fleet, &network.urls(), load, kinds);
}

/// Background load during a calibration would leave the delays too short.
fn calibrate(data: &mut Dataset, row: &str, network: &Network) {
    data.undisturbed(|data| data.add(NAME, row, ERROR, OURS, network.calibrate() * 100.0));
}
