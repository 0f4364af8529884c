//! Adds up the schedules of each deployment, and publishes the totals in `docs`.
//!
//! `chaos-results.jsonl` has one line per deployment. A run replaces the lines of its deployments and
//! keeps the others, so publishing the same histories twice counts them once. Its failures are added
//! to `unresolved.md`, from which only a fix removes them.

use std::{
    collections::BTreeMap,
    fmt::Write,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Command,
};

use quorumlock::conformance::chaos::{self, Event, History, SECOND, Setting, Summary};
use serde::{Deserialize, Serialize};

use crate::{page, planting::Rates};

const DATA: &str = "docs/chaos-results.jsonl";
const PAGE: &str = "docs/chaos-results.md";
const UNRESOLVED: &str = "tests/chaos/unresolved.md";

#[derive(Default, Deserialize, Serialize)]
pub(crate) struct Total {
    /// The commit of the checkout that published the total.
    pub(crate) commit: String,
    pub(crate) summary: Summary,
    pub(crate) planted: Rates,
}

#[derive(Default)]
pub(crate) struct Results {
    pub(crate) totals: BTreeMap<String, Total>,
    /// The most instructive schedule so far, and its score.
    example: Option<(usize, History)>,
}

impl Results {
    pub(crate) fn add(&mut self, name: &str, summary: &Summary, planted: &Rates) {
        let total = self.totals.entry(name.to_owned()).or_default();
        total.summary.add(summary);
        total.planted.add(planted);
    }

    pub(crate) fn add_schedule(&mut self, history: &History, summary: &Summary, planted: &Rates) {
        let name = &history.profile.name;
        if history.entries.iter().any(|entry| entry.event == Event::Started { is_released: true }) {
            return self.add(&format!("{name} with a 0.1.4 client"), summary, planted);
        }
        self.add(name, summary, planted);

        let score = score_as_example(history, summary);
        if score > self.example.as_ref().map_or(0, |(best, _)| *best) {
            self.example = Some((score, history.clone()));
        }
    }

    pub(crate) fn publish(self, failures: &[String]) -> Result<(), String> {
        let commit = commit()?;
        let mut totals = published()?;
        for (name, total) in self.totals {
            totals.insert(name, Total { commit: commit.clone(), ..total });
        }
        let lines = totals.iter().map(|row| serde_json::to_string(&row).unwrap() + "\n");
        write(DATA, &lines.collect::<String>())?;

        let mut unresolved = read(UNRESOLVED)?;
        for title in failures {
            let schedule = title.split_inclusive(':').next().unwrap_or_default();
            if !unresolved.contains(schedule) {
                writeln!(unresolved, "- {title}, at commit `{commit}`.").unwrap();
            }
        }
        write(UNRESOLVED, &unresolved)?;

        if let Some((_, history)) = &self.example {
            let timeline = chaos::timeline(history, &chaos::check(history));
            write(&format!("docs/{}", page::TIMELINE), &timeline)?;
        }
        write(PAGE, &page::render(&totals, &unresolved))
    }
}

/// Returns 0 unless the schedule fits the timeline's caption.
fn score_as_example(history: &History, summary: &Summary) -> usize {
    let is_real_quorum = history.profile.nodes > 1 && !history.profile.is_virtual;
    let keeps_working = summary.violations == 0 && summary.longest_outage < SECOND;
    if !is_real_quorum || !keeps_working || history.plan.setting != Setting::Default {
        return 0;
    }

    let crashes = summary.faults.get("crash").copied().unwrap_or_default();
    usize::try_from(crashes).unwrap() * history.plan.recipes.len()
}

fn commit() -> Result<String, String> {
    let output = Command::new("git").args(["rev-parse", "--short", "HEAD"]).output();
    match output {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        }
        _ => Err("publishing results requires a git checkout".to_owned()),
    }
}

fn published() -> Result<BTreeMap<String, Total>, String> {
    let text = read(DATA)?;
    let rows = text.lines().zip(1..).map(|(line, number)| {
        serde_json::from_str::<(String, Total)>(line)
            .map_err(|error| format!("line {number} of {DATA} is not a total: {error}"))
    });
    rows.collect()
}

fn read(file: &str) -> Result<String, String> {
    match fs::read_to_string(in_checkout(file)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        text => text.map_err(|error| format!("cannot read {file}: {error}")),
    }
}

fn write(file: &str, text: &str) -> Result<(), String> {
    fs::write(in_checkout(file), text).map_err(|error| format!("cannot write {file}: {error}"))?;
    println!("wrote {file}");
    Ok(())
}

fn in_checkout(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}
