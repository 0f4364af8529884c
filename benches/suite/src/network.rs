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
            for tasks in plan.settings(&TASKS).iter().copied() {
                pairs(plan, data, &setting(network.fleet.len(), tasks), network, tasks, &order);
            }
        }
        pairs(plan, data, UNEVEN, &uneven, 1, &order);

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

fn pairs(
    plan: Plan,
    data: &mut Dataset,
    row: &str,
    network: &Network,
    tasks: usize,
    kinds: &[Kind],
) {
    calibrate(data, row, network);
    let load = Load { nodes: network.fleet.len(), clients: 1, tasks };
    compare(plan, data, (NAME, row), &network.fleet, &network.urls(), load, kinds);
}

/// Background load during a calibration would leave the delays too short.
fn calibrate(data: &mut Dataset, row: &str, network: &Network) {
    data.undisturbed(|data| data.add(NAME, row, ERROR, OURS, network.calibrate() * 100.0));
}
