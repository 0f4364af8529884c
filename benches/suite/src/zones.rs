//! Measures one task with the round-trip times found between availability zones.

use std::time::Duration;

use crate::{
    dataset::{Dataset, Metric, OURS},
    delay::DelayProxy,
    locker::Kind,
    plan::Plan,
    support::Fleet,
    uncontended::{Load, compare, rounds},
};

pub const NAME: &str = "zones";
pub const SINGLE: &str = "1 node at 1 ms";
pub const EVEN: &str = "3 nodes at 1 ms";
pub const QUORUM: &str = "3 nodes at 1, 2 and 4 ms";
pub const ERROR: Metric = Metric::new("largest round-trip error", "%");

const CELLS: [(&str, &[u64]); 3] = [(SINGLE, &[1]), (EVEN, &[1, 1, 1]), (QUORUM, &[1, 2, 4])];
const KINDS: [Kind; 4] = [Kind::Ours, Kind::Dropped, Kind::Acquire, Kind::Rslock];

pub fn run(plan: Plan, data: &mut Dataset) {
    for (setting, round_trips) in plan.settings(&CELLS) {
        let network = Network::start(round_trips, data, (NAME, setting));
        let load = Load::one_task(round_trips.len());
        for order in rounds(plan, &KINDS) {
            compare(plan, data, (NAME, setting), &network.fleet, &network.urls(), load, &order);
        }
    }
}

/// Servers behind delay proxies.
pub struct Network {
    proxies: Vec<DelayProxy>,
    pub fleet: Fleet,
}

impl Network {
    /// Starts a server for each round-trip time in milliseconds, and records the proxies' error.
    pub fn start(
        round_trips: &[u64],
        data: &mut Dataset,
        (scenario, setting): (&'static str, &str),
    ) -> Self {
        let fleet = Fleet::start(round_trips.len());
        let mut proxies = Vec::new();
        let mut error: f64 = 0.0;
        for (server, ms) in fleet.iter().zip(round_trips) {
            let nominal = Duration::from_millis(*ms);
            let proxy = DelayProxy::start(server.port(), nominal).expect("a proxy");
            let measured = proxy.round_trip().expect("a reply");
            error = error.max(measured.abs_diff(nominal).div_duration_f64(nominal));
            proxies.push(proxy);
        }
        data.add(scenario, setting, ERROR, OURS, error * 100.0);
        Self { proxies, fleet }
    }

    pub fn urls(&self) -> Vec<String> {
        self.proxies.iter().map(DelayProxy::url).collect()
    }
}
