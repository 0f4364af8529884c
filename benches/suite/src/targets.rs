//! Checks results against the performance targets.

use std::time::Duration;

use self::Limit::{AtLeast, AtMost};
use crate::{
    concurrent_sql::UPDATE,
    counts::{self, INSTRUCTIONS},
    dataset::{Dataset, Metric, OURS, with_unit},
    deployments, held_locks, latency,
    locker::Kind,
    measure::{CLIENT_CPU, PAIRS, SERVER_CPU},
    network, postgres, renewals, sharding, stores,
    uncontended::{self, LOADS, setting},
};

#[derive(Clone, Copy)]
enum Limit {
    AtMost(f64),
    AtLeast(f64),
}

impl Limit {
    fn verdict(self, target: &str, value: f64, unit: &str) -> String {
        let (is_met, bound, limit) = match self {
            AtMost(limit) => (value <= limit, "at most", limit),
            AtLeast(limit) => (value >= limit, "at least", limit),
        };
        let verdict = if is_met { "met" } else { "missed" };
        let [value, limit] = [value, limit].map(|number| with_unit(number, unit));
        format!("target {verdict}: {target}: {value} ({bound} {limit})")
    }
}

/// Returns a verdict for each target that was measured.
pub fn check(data: &Dataset) -> Vec<String> {
    let regressions = regressions(data).into_iter().map(|row| format!("regression: {row}"));
    [relative(data), absolute(data), regressions.collect()].concat()
}

/// Describes each workload whose CPU time or instructions are 10% above the previous release's.
fn regressions(data: &Dataset) -> Vec<String> {
    let mut rows = Vec::new();
    for scenario in [network::NAME, uncontended::NAME, counts::NAME] {
        for row in data.settings(scenario) {
            for metric in [CLIENT_CPU, SERVER_CPU, INSTRUCTIONS] {
                let ratio = data.relative(scenario, row, metric, OURS, Kind::Previous.name());
                if let Some(ratio) = ratio.filter(|ratio| ratio.median > 1.1) {
                    rows.push(format!("{scenario}, {row}, {}: {ratio}", metric.name));
                }
            }
        }
    }
    rows
}

fn relative(data: &Dataset) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add =
        |scenario: &str, row: &str, metric: Metric, subject: &str, peer: &str, limit: Limit| {
            if let Some(ratio) = data.relative(scenario, row, metric, subject, peer) {
                let target = format!("{scenario}, {row}, {}, {subject} / {peer}", metric.name);
                lines.push(limit.verdict(&target, ratio.median, ""));
            }
        };
    let [rslock, on_runtime, dropped] =
        [Kind::Rslock, Kind::OnRuntime, Kind::Dropped].map(Kind::name);
    for (load, min) in LOADS.into_iter().zip([0.65, 0.95, 0.8, 0.6, 0.75]) {
        add(uncontended::NAME, &load.setting(), PAIRS, OURS, rslock, AtLeast(min));
    }
    for (load, max) in [(LOADS[1], 1.5), (LOADS[4], 2.2)] {
        add(uncontended::NAME, &load.setting(), SERVER_CPU, OURS, rslock, AtMost(max));
    }
    for (nodes, baseline) in [(1, 0.60), (3, 0.75), (5, 0.77)] {
        add(latency::NAME, &setting(nodes, 1), PAIRS, on_runtime, rslock, AtLeast(0.9 * baseline));
    }
    add(network::NAME, &setting(1, 1), PAIRS, dropped, rslock, AtLeast(1.8));
    add(network::NAME, &setting(1, 1), PAIRS, OURS, rslock, AtLeast(0.93));
    add(network::NAME, network::UNEVEN, PAIRS, OURS, rslock, AtLeast(1.5));
    add(postgres::NAME, postgres::UNCONTENDED, PAIRS, on_runtime, UPDATE, AtLeast(0.9));
    for store in [stores::SQLITE, stores::MYSQL] {
        add(stores::NAME, store, PAIRS, OURS, UPDATE, AtLeast(0.5));
    }
    add(postgres::NAME, postgres::CONCURRENT, PAIRS, OURS, UPDATE, AtLeast(1.0));
    add(stores::NAME, stores::MYSQL_CONCURRENT, PAIRS, OURS, UPDATE, AtLeast(1.0));
    for subject in [OURS, postgres::LISTENING] {
        add(postgres::NAME, postgres::CONTENDED, postgres::HANDOFFS, subject, UPDATE, AtLeast(1.5));
    }
    let [small, medium, large] = &sharding::MASTERS.map(sharding::setting);
    add(sharding::NAME, small, PAIRS, OURS, deployments::PLAIN, AtLeast(0.7));
    add(sharding::NAME, medium, sharding::BUSIEST, OURS, sharding::ONE_SHARD, AtMost(0.33));
    add(sharding::NAME, large, sharding::COMMAND_TIME, OURS, sharding::UNSHARDED, AtMost(0.1));
    let commands = |row: &str| data.median(sharding::NAME, row, sharding::COMMANDS, OURS);
    if let Some((on_large, on_small)) = commands(large).zip(commands(small)) {
        let target = format!("sharding, commands per pair, {large} / {small}");
        lines.push(AtMost(1.5).verdict(&target, on_large / on_small, ""));
    }
    lines
}

fn absolute(data: &Dataset) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |scenario: &str, row: &str, metric: Metric, limit: Limit| {
        if let Some(value) = data.median(scenario, row, metric, OURS) {
            lines.push(limit.verdict(
                &format!("{scenario}, {row}, {}", metric.name),
                value,
                metric.unit,
            ));
        }
    };
    for (row, max) in [
        (counts::SERVER_SINGLE, 130.0),
        (counts::SERVER_BATCHED, 46.0),
        (counts::EVICTING_SINGLE, 260.0),
        (counts::EVICTING_BATCHED, 63.5),
        (counts::FOUR_CLIENTS, 67.6),
        (counts::CLIENT_BATCHED, 40.0),
    ] {
        add(counts::NAME, row.name, INSTRUCTIONS, AtMost(max));
    }
    for masters in sharding::MASTERS {
        let max = (masters.div_ceil(2) + sharding::SHARDS + 6) as f64;
        add(sharding::NAME, &sharding::setting(masters), sharding::CONNECTIONS, AtMost(max));
    }
    let held = renewals::setting(100_000, Duration::from_secs(30));
    add(renewals::NAME, &held, renewals::CLIENT, AtMost(10.0));
    add(renewals::NAME, &held, renewals::MEMORY, AtMost(800.0));
    add(renewals::NAME, &held, renewals::LOST, AtMost(0.0));
    for backend in held_locks::Backend::ALL {
        add(held_locks::NAME, backend.name(), held_locks::GRANTED, AtLeast(5_000.0));
        add(held_locks::NAME, backend.name(), renewals::LOST, AtMost(0.0));
    }
    lines
}
