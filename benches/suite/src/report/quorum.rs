//! The report's comparison of one node with a quorum.

use crate::{
    contention::WAIT_P99,
    dataset::{Dataset, Metric, OURS, Spread},
    measure::{P50, PAIRS},
    network, timeline,
    uncontended::{count, setting},
};

pub const ABOUT: &str = "\
The speed figures come from the scenario `network`, with a 1 ms round trip, and the outage from `timeline`. \
A quorum's throughput is understated here, because all nodes share the client's cores.";

pub const OUTAGE: &str = "\
For the outage, a client requests a free lock every 10 ms, while one node is killed and restarts empty 3 s later. \
A single node is then [quarantined](guarantees.md#data-loss-and-quarantine) until its locks have expired. \
rslock resumes sooner, and [can grant a held lock](#faults).";

pub fn table(data: &Dataset) -> Option<String> {
    let line =
        |title: &str, scenario, row: &dyn Fn(usize) -> String, metric: Metric, scale: f64| {
            let mut cells = Vec::new();
            for nodes in network::NODES {
                let Spread { low, median, high } =
                    data.get(scenario, &row(nodes), metric.name, OURS)?.spread();
                cells.push(
                    Spread { low: low * scale, median: median * scale, high: high * scale }
                        .to_string(),
                );
            }
            Some(format!("| {title} | {} |", cells.join(" | ")))
        };
    let lines = [
        line("Milliseconds per pair, 1 task", network::NAME, &|nodes| setting(nodes, 1), P50, 1e-3),
        line("Pairs per second, 64 tasks", network::NAME, &|nodes| setting(nodes, 64), PAIRS, 1.0),
        line(
            "Wait p99 in milliseconds, 10 clients, one lock",
            network::NAME,
            &network::contended,
            WAIT_P99,
            1.0,
        ),
        line(
            "Outage in seconds when a node fails",
            timeline::NAME,
            &|nodes| count(nodes, "node"),
            timeline::GAP,
            1.0,
        ),
    ];
    let lines: Vec<_> = lines.into_iter().flatten().collect();
    let head = "| Measurement | 1 node | 3 nodes | 5 nodes |\n|---|--:|--:|--:|";
    (!lines.is_empty()).then(|| format!("{head}\n{}", lines.join("\n")))
}
