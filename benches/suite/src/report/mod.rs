//! Generates `benchmarks.md` and its charts, omitting the parts that were not measured.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
    path::Path,
};

use crate::{
    charts,
    dataset::Dataset,
    error::Failure,
    network,
    results::{FILE, Run},
};

mod backends;
mod faults;
mod quorum;
mod tables;

const CHART: &str = "benchmarks-timeline.svg";
const OVERLOAD_CHART: &str = "benchmarks-overload.svg";
const HEAD: &str = "\
# Benchmarks

<!-- Written by benches/run; change benches/suite/src/report instead. -->

A *pair* is one acquisition and release. quorumlock's pair is the fenced and renewed `run` on a new name, or the unfenced `acquire` on a reused one. rslock's pair has no token.

Clients and servers share [a machine](#method), so ratios are more meaningful than absolute figures. A column headed *× name* divides quorumlock's result by that alternative's. Figures are medians, with the range over all rounds in parentheses, or only that range if it is more than twofold.";

/// Returns every table that was measured, including those that the page omits.
pub fn all_tables(data: &Dataset) -> Vec<String> {
    let tables = tables::PUBLISHED.iter().chain(tables::PRINTED).map(|table| table.render(data));
    tables.chain([tables::OVERLOAD.render(data), faults::full_table(data)]).flatten().collect()
}

pub fn write(data: &Dataset, runs: &[Run], out: &Path) -> Result<(), Failure> {
    let timeline =
        charts::timeline(data)?.map(|svg| fs::write(out.join(CHART), svg)).transpose()?;
    let timeline = timeline.map(|()| format!("![Acquisitions during a node restart]({CHART})"));

    let overload = charts::overload(data)?;
    let overload = overload.map(|svg| fs::write(out.join(OVERLOAD_CHART), svg)).transpose()?;
    let overload =
        overload.map(|()| format!("![Calls served against calls offered]({OVERLOAD_CHART})"));

    let comparison = quorum::table(data);
    let one_or_more = [
        comparison.as_ref().map(|_| quorum::ABOUT.to_owned()),
        comparison,
        timeline.as_ref().map(|_| quorum::OUTAGE.to_owned()),
        timeline,
    ];

    let mut blocks = vec![
        Some(HEAD.to_owned()),
        section("One node against a quorum", &one_or_more),
        section("Faults", &[faults::section(data)]),
        tables::OVERLOAD.render(data),
        overload,
    ];
    blocks.extend(tables::PUBLISHED.iter().map(|table| table.render(data)));
    blocks.push(section("Other deployments and backends", &backends::section(data)));
    blocks.push(section("Method", &[Some(method(data, runs))]));
    let blocks: Vec<_> = blocks.into_iter().flatten().collect();
    Ok(fs::write(out.join("benchmarks.md"), blocks.join("\n\n") + "\n")?)
}

fn section(title: &str, parts: &[Option<String>]) -> Option<String> {
    let parts: Vec<&str> = parts.iter().flatten().map(String::as_str).collect();
    (!parts.is_empty()).then(|| format!("## {title}\n\n{}", parts.join("\n\n")))
}

fn method(data: &Dataset, runs: &[Run]) -> String {
    let mut first_runs: BTreeMap<&str, &Run> = BTreeMap::new();
    let mut repeated = BTreeSet::new();
    for run in runs {
        if first_runs.insert(&run.scenario, run).is_some() {
            repeated.insert(format!("`{}`", run.scenario));
        }
    }
    let minutes = first_runs.values().map(|run| run.seconds).sum::<f64>() / 60.0;
    let measured = first_runs.len();
    let all = crate::SCENARIOS.len();
    let mut text = format!(
        "These results cover {measured} of the {all} scenarios of `benches/run`, and took \
         {minutes:.0} minutes in Cargo's default release profile. Except for contending clients, \
         they use a multi-threaded runtime. `{FILE}` lists the alternating rounds. The command prints \
         further tables, such as readers, round trips, bursts, instruction counts and a comparison with the previous release."
    );
    if !repeated.is_empty() {
        let names = Vec::from_iter(repeated).join(", ");
        write!(text, " The results of {names} combine separate runs.").ok();
    }

    let disturbed: usize = runs.iter().map(|run| run.disturbed).sum();
    text.push_str(
        "\n\nWhen speed is compared with rslock, a round is repeated if other programs or the hypervisor used over 5% of a \
         core.",
    );
    if disturbed > 0 {
        write!(text, " {disturbed} had such load in every attempt.").ok();
    }
    let errors = data.of(network::NAME).filter(|figure| figure.metric == network::ERROR.name);
    if let Some(error) = errors.map(|figure| figure.spread().high).reduce(f64::max) {
        write!(text, " The largest error of a calibrated round trip was {error:.1}%.").ok();
    }

    text + "\n\n" + &environments(&first_runs)
}

/// Describes each environment once, with the scenarios that ran in it.
fn environments(runs: &BTreeMap<&str, &Run>) -> String {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (scenario, run) in runs {
        groups.entry(&run.environment).or_default().push(format!("`{scenario}`"));
    }

    let mut paragraphs = Vec::new();
    for (environment, scenarios) in &groups {
        let which =
            if groups.len() == 1 { "All scenarios".to_owned() } else { scenarios.join(", ") };
        paragraphs.push(format!("{which} ran on a {environment}"));
    }
    paragraphs.join("\n\n")
}
