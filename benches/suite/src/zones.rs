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
        let network = Network::start(round_trips);
        let load = Load::one_task(round_trips.len());
        for order in rounds(plan, &KINDS) {
            network.calibrate(data, (NAME, setting));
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
    /// Starts a server for each round-trip time in milliseconds.
    pub fn start(round_trips: &[u64]) -> Self {
        let fleet = Fleet::start(round_trips.len());
        let mut proxies = Vec::new();
        for (server, ms) in fleet.iter().zip(round_trips) {
            let nominal = Duration::from_millis(*ms);
            proxies.push(DelayProxy::start(server.port(), nominal).expect("a proxy"));
        }
        Self { proxies, fleet }
    }

    /// Calibrates the proxies, and records their largest error.
    ///
    /// Background load during a calibration leaves the delays too short. Call this before each round,
    /// so that such load distorts only that round, and not the median.
    pub fn calibrate(&self, data: &mut Dataset, (scenario, setting): (&'static str, &str)) {
        let errors = self.proxies.iter().map(|proxy| proxy.calibrate().expect("a reply"));
        data.add(scenario, setting, ERROR, OURS, errors.fold(0.0, f64::max) * 100.0);
    }

    pub fn urls(&self) -> Vec<String> {
        self.proxies.iter().map(DelayProxy::url).collect()
    }
}
