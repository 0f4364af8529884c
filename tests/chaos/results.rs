//! Adds up the schedules of each deployment, and publishes the totals in `docs`.
//!
//! `chaos-results.jsonl` has one line per deployment. A run replaces the lines of its deployments and
//! keeps the others, so publishing the same histories twice counts them once. Its failures are added
//! to `findings.md`, which awaits their diagnosis, and their histories to `failures`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::Command,
};

use quorumlock::conformance::chaos::{Coverage, Event, History, Summary};
use serde::{Deserialize, Serialize};

use crate::{page, planting::Rates};

pub(crate) const WITH_RELEASED: &str = " with a released client";
const DATA: &str = "docs/chaos-results.jsonl";
const PAGE: &str = "docs/chaos-results.md";
const FINDINGS: &str = "tests/chaos/findings.md";
const FAILURES: &str = "tests/chaos/failures";

#[derive(Default, Deserialize, Serialize)]
pub(crate) struct Total {
    /// The commits that ran the schedules, as far as their histories record them.
    pub(crate) commits: BTreeSet<String>,
    /// The versions at those commits.
    pub(crate) versions: BTreeSet<String>,
    /// The versions of the released clients that took part.
    pub(crate) released: BTreeSet<String>,
    /// The faults that the histories declare.
    pub(crate) declared: BTreeSet<String>,
    pub(crate) summary: Summary,
    pub(crate) planted: Rates,
}

#[derive(Default)]
pub(crate) struct Results {
    pub(crate) totals: BTreeMap<String, Total>,
    failed: Vec<History>,
}

impl Results {
    pub(crate) fn add_schedule(&mut self, history: &History, summary: &Summary, planted: &Rates) {
        let mut name = history.profile.name.clone();
        if history.entries.iter().any(|entry| entry.event == Event::Started { is_released: true }) {
            name += WITH_RELEASED;
        }
        let total = self.totals.entry(name).or_default();
        total.summary.add(summary);
        total.planted.add(planted);
        total.commits.extend(history.commit.clone());
        total.declared.extend(history.declared_faults.clone());

        if summary.violations > 0 {
            self.failed.push(history.clone());
        }
    }

    pub(crate) fn publish(self, failures: &[String]) -> Result<(), String> {
        let mut totals = published()?;
        for (name, mut total) in self.totals {
            for commit in &total.commits {
                let (version, previous) = versions_at(commit)?;
                total.versions.insert(version);
                total.released.extend(name.ends_with(WITH_RELEASED).then_some(previous));
            }
            totals.insert(name, total);
        }
        require_all_faults(&totals)?;

        let lines = totals.iter().map(|row| serde_json::to_string(&row).unwrap() + "\n");
        write(DATA, &lines.collect::<String>())?;

        let mut findings = read(FINDINGS)?;
        for title in failures {
            let seed = title.split("seed ").nth(1).and_then(|rest| rest.split([',', ':']).next());
            if !findings.contains(seed.unwrap_or(title)) {
                writeln!(findings, "\n**Not diagnosed:** {title}.").unwrap();
            }
        }
        write(FINDINGS, &findings)?;
        for history in &self.failed {
            write(&format!("{FAILURES}/{}.jsonl", file_stem(history)), &history.to_json_lines())?;
        }

        write(PAGE, &page::render(&totals, &findings))
    }
}

/// Fails if a real deployment lacks a fault or the stale write, as after an interrupted search.
fn require_all_faults(totals: &BTreeMap<String, Total>) -> Result<(), String> {
    for (name, total) in totals {
        if is_simulated(name) || name.ends_with(WITH_RELEASED) {
            continue;
        }
        if let Some(missing) = Coverage::default().next_faults(&total.summary)? {
            let missing = missing.join(", ");
            return Err(format!("{name} never met: {missing}; search it with CHAOS_ALL_FAULTS=1"));
        }
    }
    Ok(())
}

pub(crate) fn is_simulated(name: &str) -> bool {
    name.starts_with("simulated")
}

/// Returns the name of a schedule's files, without their extension.
pub(crate) fn file_stem(history: &History) -> String {
    let name = history.profile.name.replace(|c: char| !c.is_alphanumeric(), "-");
    format!("{name}-{}", history.plan.seed)
}

/// Returns the version at `commit` and the release before it, from the last rows of its table of versions.
fn versions_at(commit: &str) -> Result<(String, String), String> {
    let file = format!("{}:docs/upgrading.md", commit.trim_end_matches("-dirty"));
    let shown = Command::new("git").args(["show", &file]).current_dir(in_checkout("")).output();
    let page = shown.map_err(|error| format!("cannot run git: {error}"))?.stdout;
    let page = String::from_utf8_lossy(&page);

    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let versions: Vec<_> =
        rows.filter(|cell| cell.starts_with(|c: char| c.is_ascii_digit())).collect();
    match versions[..] {
        [.., previous, current] => Ok((current.to_owned(), previous.to_owned())),
        _ => Err(format!("cannot read the versions from {file}")),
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
