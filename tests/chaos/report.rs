//! Checks histories, saves them, and prints their violations and totals.

use std::{
    collections::BTreeSet,
    fmt::Write,
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Mutex,
};

use quorumlock::conformance::chaos::{self, Call, Event, Finding, History, Outcome, Summary};

use crate::{
    planting::Rates,
    results::{Results, file_stem},
    settings::{self, Settings},
};

const MAX_FINDINGS: usize = 3;
const MAX_LINES: usize = 80;
const MAX_COLUMNS: usize = 240;

#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Run { repeat: &'a str },
    File(&'a Path),
}

/// Collects the results of all deployments' threads.
pub(crate) struct Report<'a> {
    settings: &'a Settings,
    directory: PathBuf,
    results: Mutex<Results>,
    failures: Mutex<Vec<String>>,
}

impl<'a> Report<'a> {
    pub(crate) fn new(settings: &'a Settings) -> Result<Self, String> {
        let directory = settings.out.clone().unwrap_or_else(|| env!("CARGO_TARGET_TMPDIR").into());
        fs::create_dir_all(&directory)
            .map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
        Ok(Self { settings, directory, results: Mutex::default(), failures: Mutex::default() })
    }

    /// Checks the history of a schedule. Returns `None` if the schedule is inconclusive.
    pub(crate) fn check(&self, history: &History, source: Source<'_>) -> Option<Summary> {
        let findings = chaos::check(history);
        let mut summary = Summary::new(history, &findings);
        let mut details = describe(history, &findings);
        if let Some(reason) = emptiness(history, &summary) {
            summary.violations += 1;
            writeln!(details, "  {reason}").unwrap();
        }
        if summary.violations > 0 || self.settings.out.is_some() {
            details += &self.save(history, &findings, source);
        }
        if let violations @ 1.. = summary.violations {
            let (name, plan) = (&history.profile.name, &history.plan);
            let (seed, setting) = (plan.seed, plan.setting);
            let commit = history.commit.as_deref().unwrap_or("an unknown commit");
            let title = format!(
                "{name}, seed {seed}, setting {setting:?}: {violations} violations at {commit}"
            );
            self.fail(title, &details);
        } else if chaos::is_starved(history) {
            let History { profile, plan, .. } = history;
            println!(
                "{}, seed {}: inconclusive; the clients were starved of CPU",
                profile.name, plan.seed
            );
            return None;
        }

        let mut planted = Rates::default();
        if self.settings.writes_results {
            // Simulated schedules are plentiful.
            planted = Rates::measure(history, if history.profile.is_virtual { 1 } else { 30 });
        }
        self.results.lock().unwrap().add_schedule(history, &summary, &planted);
        Some(summary)
    }

    pub(crate) fn fail(&self, title: String, details: &str) {
        println!("\nFAILED {title}\n{details}\n");
        self.failures.lock().unwrap().push(title);
    }

    /// Writes the timeline and a new history, and returns the lines that refer to them.
    fn save(&self, history: &History, findings: &[Finding], source: Source<'_>) -> String {
        let write = |extension, text: String| {
            let path = self.directory.join(format!("{}.{extension}", file_stem(history)));
            fs::write(&path, text)
                .unwrap_or_else(|e| panic!("cannot write {}: {e}", path.display()));
            path.display().to_string()
        };
        let (path, repeat) = match source {
            Source::Run { repeat } => (write("jsonl", history.to_json_lines()), repeat.to_owned()),
            Source::File(path) => {
                let path = path.display().to_string();
                (path.clone(), settings::command([("HISTORY", path)]))
            }
        };
        let timeline = write("svg", chaos::timeline(history, findings));
        format!("  history: {path}\n  timeline: {timeline}\n  repeat: {repeat}")
    }

    /// Prints the totals, and repeats the failures, which a long search has scrolled away.
    pub(crate) fn finish(self) -> Result<ExitCode, String> {
        let results = self.results.into_inner().unwrap();
        let failures = self.failures.into_inner().unwrap();
        for (name, total) in &results.totals {
            println!("{name}: {}", total.summary);
        }
        for title in &failures {
            println!("FAILED {title}");
        }
        if results.totals.is_empty() && failures.is_empty() {
            return Err("no schedule was conclusive".to_owned());
        }
        if self.settings.writes_results {
            results.publish(&failures)?;
        }
        Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Returns why a schedule has tested nothing.
fn emptiness(history: &History, summary: &Summary) -> Option<&'static str> {
    let clients_with = |matches: fn(&Event) -> bool| -> BTreeSet<_> {
        history.entries.iter().filter(|one| matches(&one.event)).map(|one| one.client).collect()
    };
    let released = clients_with(|event| *event == Event::Started { is_released: true });
    let working = clients_with(|event| {
        matches!(event, Event::Returned { call: Call::Acquire(_), outcome: Outcome::Ok, .. })
    });
    if summary.grants == 0 {
        Some("No client acquired any lock.")
    } else if !released.is_empty() && released.is_disjoint(&working) {
        Some("No released client acquired any lock.")
    } else {
        None
    }
}

/// Shows the first violation of each rule, because later ones usually have the same cause.
fn describe(history: &History, findings: &[Finding]) -> String {
    let mut violations: Vec<_> = findings.iter().filter(|one| one.excuse.is_none()).collect();
    violations.sort_by_key(|finding| finding.to);
    let (mut rules, mut text) = (BTreeSet::new(), String::new());
    for finding in violations.iter().filter(|one| rules.insert(one.rule)).take(MAX_FINDINGS) {
        writeln!(text, "  {finding}").unwrap();
        let excerpt = finding.excerpt(history);
        let omitted = excerpt.lines().count().saturating_sub(MAX_LINES);
        if omitted > 0 {
            writeln!(text, "    ({omitted} earlier lines omitted)").unwrap();
        }
        for line in excerpt.lines().skip(omitted) {
            writeln!(text, "    {line:.MAX_COLUMNS$}").unwrap();
        }
    }
    text
}
