//! Generates `benchmarks.md` and its charts, omitting the parts that were not measured.

use std::{collections::BTreeMap, fs, path::Path};

use crate::{
    charts::{self, Svg},
    dataset::Dataset,
    error::Failure,
    results::{FILE, Run},
};

mod summary;
mod tables;

pub use tables::table;

const HEAD: &str = "\
# Benchmarks

<!-- Written by benches/run; change benches/suite/src/report instead. -->

A *pair* is one acquisition and release with no work in between. Unless stated otherwise, quorumlock's pair is the recommended call:
`run`, which is fenced, with a new lock name each time. `acquire` stands for the unfenced `acquire` and `release` on a name that each task reuses.
The main comparison is with `lock` and `unlock` of the rslock crate, which has no fencing tokens, automatic renewal or quarantine.
The *floor* is a lower bound on the cost of quorumlock's design on one server: a bare fred client on an I/O thread, with batching and minimal scripts that check the admission marker, issue a token and look for waiters. It has no renewal, timeouts, queueing or reconnection.

Clients and servers share [one machine](#method), so ratios are more meaningful than absolute figures.
Each ratio is the median of several rounds, followed by its range. A range that includes 1 is a *tie*.";

pub fn write(data: &Dataset, runs: &[Run], out: &Path) -> Result<(), Failure> {
    let chart = |name: &str, description: &str, svg: Svg| -> Result<Option<String>, Failure> {
        let Some(svg) = svg? else { return Ok(None) };
        let file = format!("benchmarks-{name}.svg");
        fs::write(out.join(&file), svg)?;
        Ok(Some(format!("![{description}]({file})")))
    };
    let mut blocks = vec![HEAD.to_owned()];
    let mut section = |title: &str, parts: &[Option<String>]| {
        if parts.iter().any(Option::is_some) {
            blocks.push(format!("## {title}"));
            blocks.extend(parts.iter().flatten().cloned());
        }
    };
    section(
        "Latency and throughput on a network",
        &[
            summary::network(data),
            chart("network", "Latency on a network", charts::network(data))?,
            summary::network_throughput(data),
            summary::network_contention(data),
        ],
    );
    section("Comparison with alternatives", &[summary::comparison(data)]);
    section(
        "Latency and throughput on loopback",
        &[
            summary::loopback(data),
            summary::floor(data),
            chart("latency", "Latency by mode and backend", charts::latency(data))?,
            chart("throughput", "Throughput by concurrency", charts::throughput(data))?,
        ],
    );
    section(
        "Availability",
        &[
            summary::availability(data),
            chart("timeline", "Acquisitions during a node restart", charts::timeline(data))?,
            summary::frozen_node(data),
        ],
    );
    section("Results by scenario", &tables::all(data));
    section("Method", &[Some(method(runs))]);
    Ok(fs::write(out.join("benchmarks.md"), blocks.join("\n\n") + "\n")?)
}

fn method(runs: &[Run]) -> String {
    let mut environments: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for run in runs {
        environments.entry(&run.environment).or_default().push(&run.scenario);
    }
    let minutes = runs.iter().map(|run| run.seconds).sum::<f64>() / 60.0;
    let mut paragraphs = vec![format!(
        "`benches/run` took {minutes:.0} minutes. It uses Cargo's default release profile and, \
         except for the contending Redis clients, a multi-threaded runtime. Comparisons are \
         medians of alternating rounds; `counts`, `timeline`, `memory`, `shared`, `held-locks` and the held locks of `renewals` run once. \
         A column headed *× name* is \
         quorumlock's result divided by that alternative's. `benches/run --update SCENARIO` \
         replaces one scenario in the raw results, `{FILE}`, and regenerates this page."
    )];
    let disturbed: usize = runs.iter().map(|run| run.disturbed).sum();
    if disturbed > 0 {
        paragraphs.push(format!(
            "The machine had background load during {disturbed} of the measurements, so \
             small differences may be noise. The raw results contain every round."
        ));
    }
    for (environment, scenarios) in &environments {
        let scope = if environments.len() == 1 {
            "All scenarios".to_owned()
        } else {
            format!("`{}`", scenarios.join("`, `"))
        };
        paragraphs.push(format!("{scope} ran on a {environment}"));
    }
    paragraphs.join("\n\n")
}
