//! Adds up the schedules of each deployment, and publishes the totals in `docs`.
//!
//! `chaos-results.jsonl` has one line per deployment. A run replaces the lines of its deployments and
//! keeps the others, so publishing the same histories twice counts them once.

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use quorumlock::conformance::chaos::{self, Event, History, Setting, Summary};

use crate::page;

const DATA: &str = "chaos-results.jsonl";
const PAGE: &str = "chaos-results.md";

#[derive(Default)]
pub(crate) struct Results {
    pub(crate) totals: BTreeMap<String, Summary>,
    /// The most instructive schedule so far, and its score.
    example: Option<(usize, History)>,
}

impl Results {
    pub(crate) fn add(&mut self, name: &str, summary: &Summary) {
        self.totals.entry(name.to_owned()).or_default().add(summary);
    }

    pub(crate) fn add_schedule(&mut self, history: &History, summary: &Summary) {
        let (name, plan) = (&history.profile.name, &history.plan);
        // Released clients excuse much more, so their schedules must not add to a deployment's minutes.
        if history.entries.iter().any(|entry| entry.event == Event::Started { is_released: true }) {
            return self.add(&format!("{name} with a 0.1.3 client"), summary);
        }
        self.add(name, summary);
        let faults = summary.faults.values().filter(|count| **count > 0).count();
        let is_typical = plan.setting == Setting::Default && summary.violations == 0;
        let score = if is_typical { faults.min(5) * plan.recipes.len() } else { 0 };
        if self.example.as_ref().is_none_or(|(best, _)| score > *best) {
            self.example = Some((score, history.clone()));
        }
    }

    pub(crate) fn publish(self) -> Result<(), String> {
        let mut totals = published()?;
        totals.extend(self.totals);
        let lines = totals.iter().map(|row| serde_json::to_string(&row).unwrap() + "\n");
        write(DATA, &lines.collect::<String>())?;
        if let Some((_, history)) = &self.example {
            write(page::TIMELINE, &chaos::timeline(history, &chaos::check(history)))?;
        }
        write(PAGE, &page::render(&totals))
    }
}

fn published() -> Result<BTreeMap<String, Summary>, String> {
    let text = match fs::read_to_string(in_docs(DATA)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| format!("cannot read docs/{DATA}: {error}"))?,
    };
    let rows = text.lines().zip(1..).map(|(line, number)| {
        serde_json::from_str::<(String, Summary)>(line)
            .map_err(|error| format!("line {number} of docs/{DATA} is not a summary: {error}"))
    });
    rows.collect()
}

fn write(file: &str, text: &str) -> Result<(), String> {
    fs::write(in_docs(file), text).map_err(|error| format!("cannot write docs/{file}: {error}"))?;
    println!("wrote docs/{file}");
    Ok(())
}

fn in_docs(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(file)
}
