//! Measures one task on loopback, where CPU time and thread switches determine the latency.

use crate::{
    dataset::Dataset,
    locker::Kind,
    plan::Plan,
    support::Fleet,
    uncontended::{Load, compare, rounds, setting},
};

pub const NAME: &str = "latency";
pub const NODES: [usize; 3] = [1, 3, 5];

const KINDS: [Kind; 5] =
    [Kind::Ours, Kind::Acquire, Kind::OnRuntime, Kind::Rslock, Kind::Distributed];

pub fn run(plan: Plan, data: &mut Dataset) {
    let fleets: Vec<Fleet> = plan.settings(&NODES).iter().copied().map(Fleet::start).collect();
    for order in rounds(plan, &KINDS) {
        for fleet in &fleets {
            let (row, load) = (setting(fleet.len(), 1), Load::one_task(fleet.len()));
            compare(plan, data, (NAME, &row), fleet, &fleet.urls(), load, &order);
        }
    }
}
