//! Generates `benchmarks.md` and its charts, omitting the parts that were not measured.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
    path::Path,
};

use crate::{
    charts::{self, Svg},
    dataset::Dataset,
    error::Failure,
    locker::Kind,
    network,
    results::{FILE, Run},
    targets,
};

mod faults;
mod quorum;
mod tables;

const HEAD: &str = "\
# Benchmarks

<!-- Written by benches/run; change benches/suite/src/report instead. -->

A *pair* is one acquisition and release, with one `.await` in between. Unless stated, quorumlock's pair is `run`, which is fenced and renewed, with a new name each time.
`acquire` stands for the unfenced `acquire` and `release` on a reused name, and rslock for its `acquire` and `release`, which issue no token.

Clients and servers share [one machine](#method), so ratios are more meaningful than absolute figures. A column headed *× name* divides quorumlock's result by that alternative's.
Figures are medians. Ratios and the first table add the range over all rounds, and show only that range if it is more than twofold.";

/// Returns the table of one scenario, without its description.
pub fn table(data: &Dataset, scenario: &str) -> Option<String> {
    if scenario == crate::faults::NAME {
        faults::table(data)
    } else {
        tables::table(data, scenario)
    }
}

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
    let comparison = quorum::table(data);
    let timeline = chart("timeline", "Acquisitions during a node restart", charts::timeline(data))?;
    section(
        "One node against a quorum",
        &[
            comparison.as_ref().map(|_| quorum::ABOUT.to_owned()),
            comparison,
            chart(
                "quorum",
                "Latency, throughput and outage by number of nodes",
                charts::quorum(data),
            )?,
            timeline.as_ref().map(|_| quorum::OUTAGE.to_owned()),
            timeline,
        ],
    );
    section("Faults", &[faults::section(data)]);
    section("Results by scenario", &tables::all(data));
    section("Method", &[Some(method(data, runs))]);
    Ok(fs::write(out.join("benchmarks.md"), blocks.join("\n\n") + "\n")?)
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
    let mut text = format!(
        "`benches/run` took {minutes:.0} minutes, in Cargo's default release profile. Except for \
         contending clients, it uses a multi-threaded runtime. Results are medians of alternating \
         rounds, which `{FILE}` lists; `counts`, `timeline`, `memory`, `shared`, `held-locks` and \
         `renewals` have one round per run."
    );
    if !repeated.is_empty() {
        let names = Vec::from_iter(repeated).join(", ");
        write!(text, " The results of {names} combine separate runs.").ok();
    }

    let disturbed: usize = runs.iter().map(|run| run.disturbed).sum();
    write!(
        text,
        "\n\nWhen speed is compared with rslock, a round is repeated if other programs or the hypervisor used over 5% of a \
         core; {disturbed} had such load in every attempt."
    )
    .ok();
    let errors = data.of(network::NAME).filter(|figure| figure.metric == network::ERROR.name);
    if let Some(error) = errors.map(|figure| figure.spread().high).reduce(f64::max) {
        write!(text, " The largest error of a calibrated round trip was {error:.1}%.").ok();
    }
    if data.figures.iter().any(|figure| figure.subject == Kind::Previous.name()) {
        let rows = targets::regressions(data);
        let rows = if rows.is_empty() { "none".to_owned() } else { rows.join("; ") };
        write!(text, " Workloads that cost 10% more CPU than in the previous release: {rows}.")
            .ok();
    }
    format!("{text}\n\nAll scenarios ran on a {}", runs[0].environment)
}
