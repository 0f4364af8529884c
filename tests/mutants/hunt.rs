//! Measures the fault search: gives it ten minutes, random seeds and all faults for each mutant in
//! `hunt.toml`. `MUTANT` selects some of them, and `HUNT_SECONDS` sets another limit.

use std::{
    collections::BTreeMap,
    env, fs,
    hash::{BuildHasher, RandomState},
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, ExitCode, Stdio},
    sync::{Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::{runner::in_parallel, schema::Mutation, tree::Tree};

/// The share of the mutants that the search must find.
const MIN_PERCENT: usize = 60;
/// A search on real servers mostly waits, so several with different seeds run at once.
const REAL_SEARCHES: usize = 4;

pub(crate) fn run(tree: &Tree<'_>, mut mutations: Vec<Mutation<'_>>) -> ExitCode {
    let list = fs::read_to_string(crate::root().join("tests/mutants/hunt.toml")).unwrap();
    let deployments: BTreeMap<String, String> = toml::from_str(&list).unwrap();
    mutations.retain(|mutation| deployments.contains_key(&mutation.mutant.name));
    assert_eq!(mutations.len(), deployments.len(), "hunt.toml has an unknown mutant");
    let (selected, found) = (crate::selection(&mutations), Mutex::new(0));
    let executables = tree.build_shared(&mut mutations, &["search", "chaos"].into());
    in_parallel(selected.iter().map(|index| &mutations[*index]), |mutation| {
        let name = &mutation.mutant.name;
        assert!(mutation.is_switched, "{name} needs its own build");
        let deployment = &deployments[name];
        let executable = &executables[if is_virtual(deployment) { "search" } else { "chaos" }];
        let result = Search { executable, deployment }.hunt(mutation);
        *found.lock().unwrap() += usize::from(result.is_ok());
        println!("{name}: {}", result.unwrap_or_else(|reason| format!("MISSED: {reason}")));
    });
    let found = found.into_inner().unwrap();
    println!("\nfound {found} of {}", selected.len());
    if found * 100 >= selected.len() * MIN_PERCENT { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn is_virtual(deployment: &str) -> bool {
    deployment.starts_with("simulated-")
}

struct Search<'a> {
    executable: &'a Path,
    deployment: &'a str,
}

impl Search<'_> {
    /// Returns the first violation, unless its seed also fails without the mutant.
    fn hunt(&self, mutation: &Mutation<'_>) -> Result<String, String> {
        let seconds = env::var("HUNT_SECONDS").map_or(600, |seconds| seconds.parse().unwrap());
        let count = if is_virtual(self.deployment) { 1 } else { REAL_SEARCHES };
        let searches = (0..count).map(|_| {
            let mut command = self.command("no_schedule", seconds);
            let from = RandomState::new().hash_one(0) >> 24;
            command.env("RUNS", "1000000").env("FROM", from.to_string());
            command.envs(mutation.environment());
            command
        });
        let started = Instant::now();
        let violation = first_violation(searches, seconds).ok_or("no violation")?;
        let elapsed = started.elapsed().as_secs();
        let seed = violation.split(", seed ").nth(1).and_then(|rest| rest.split(',').next());
        let mut control = self.command("replay", 0);
        control.env("SEED", seed.ok_or_else(|| format!("no seed in {violation}"))?);
        match first_violation([control].into_iter(), 1_200) {
            Some(other) => Err(format!("its seed also fails without the mutant: {other}")),
            None => Ok(format!("after {elapsed} s: {violation}")),
        }
    }

    /// `test` applies to virtual time, and `seconds` to real servers.
    fn command(&self, test: &str, seconds: u64) -> Command {
        let mut command = Command::new(self.executable);
        if is_virtual(self.deployment) {
            command.args([test, "--include-ignored", "--nocapture"]);
        }
        command.env("DEPLOYMENT", self.deployment).env("CHAOS_SECONDS", seconds.to_string());
        command.env_remove("SEED").env_remove("FAULT");
        command
    }
}

fn is_heading(line: &str) -> bool {
    line.contains("FAILED ") || line.contains("VIOLATION ")
}

/// Runs the searches at once, until one reports a violation, all have ended, or the time is up.
fn first_violation(searches: impl Iterator<Item = Command>, seconds: u64) -> Option<String> {
    let (scratch, (sender, violations)) = (TempDir::new().unwrap(), mpsc::channel());
    // Under root, PostgreSQL runs as another user.
    Command::new("chmod").arg("755").arg(scratch.path()).status().unwrap();
    let mut children = Vec::new();
    for mut command in searches {
        command.env("TMPDIR", scratch.path()).stdout(Stdio::piped()).stderr(Stdio::null());
        let (mut child, sender) = (command.spawn().unwrap(), sender.clone());
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        thread::spawn(move || {
            let report: String = lines.skip_while(|line| !is_heading(line)).take(2).collect();
            if !report.is_empty() {
                sender.send(report).ok();
            }
        });
        children.push(child);
    }
    drop(sender);
    let violation = violations.recv_timeout(Duration::from_secs(seconds)).ok();
    for mut child in children {
        child.kill().and_then(|()| child.wait()).unwrap();
    }
    violation
}
