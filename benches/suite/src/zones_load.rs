//! Measures concurrent tasks and a contended lock with a round trip of 1 ms.

use crate::{
    contention::Contest,
    dataset::Dataset,
    locker::Kind,
    plan::{Plan, in_turn},
    uncontended::{Load, compare, rounds},
    zones::Network,
};

pub const NAME: &str = "zones-load";
pub const SINGLE: &str = "1 node at 1 ms, 64 tasks";
pub const QUORUM: &str = "3 nodes at 1 ms, 64 tasks";
pub const CONTENDED: &str = "1 node at 1 ms, 10 clients, one lock";
pub const TASKS: usize = 64;
pub const CONTENDERS: usize = 10;

const CELLS: [(&str, &[u64]); 2] = [(SINGLE, &[1]), (QUORUM, &[1, 1, 1])];
const KINDS: [Kind; 2] = [Kind::Ours, Kind::Rslock];

pub fn run(plan: Plan, data: &mut Dataset) {
    for (setting, round_trips) in plan.settings(&CELLS) {
        let network = Network::start(round_trips);
        let load = Load { nodes: round_trips.len(), clients: 1, tasks: TASKS };
        for order in rounds(plan, &KINDS) {
            network.calibrate(data, (NAME, setting));
            compare(plan, data, (NAME, setting), &network.fleet, &network.urls(), load, &order);
        }
    }
    let network = Network::start(&[1]);
    for repetition in 0..plan.pick(3, 1) {
        network.calibrate(data, (NAME, CONTENDED));
        for kind in in_turn(&KINDS, repetition) {
            let contest = Contest::new(plan, kind, CONTENDERS, 1);
            contest.measure(data, (NAME, CONTENDED), &network.fleet, &network.urls());
        }
    }
}
