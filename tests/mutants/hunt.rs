//! Measures the fault search: gives it ten minutes, random seeds and all faults for each mutant in
//! `hunt.toml`. `MUTANT` selects some of them, and `HUNT_SECONDS` sets another limit.

use std::{
    collections::BTreeMap,
    env, fs,
    hash::{BuildHasher, RandomState},
    io::{BufRead, BufReader},
    process::{Command, ExitCode, Stdio},
    sync::{Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::{
    runner::in_parallel,
    schema::Mutation,
    tree::{Executables, Tree},
};

/// The share of the mutants that the search must find.
const MIN_PERCENT: usize = 60;

pub(crate) fn run(mut tree: Tree<'_>, mut mutations: Vec<Mutation<'_>>) -> ExitCode {
    let list = fs::read_to_string(crate::root().join("tests/mutants/hunt.toml")).unwrap();
    let deployments: BTreeMap<String, String> = toml::from_str(&list).unwrap();
    mutations.retain(|mutation| deployments.contains_key(&mutation.mutant.name));
    assert_eq!(mutations.len(), deployments.len(), "hunt.toml has an unknown mutant");
    tree.profile = "release";
    let executables = tree.build_shared(&mut mutations, &["search", "chaos"].into());
    let (selected, found) = (crate::selection(&mutations), Mutex::new(0));
    in_parallel(selected.iter().map(|index| &mutations[*index]), |mutation| {
        let (name, started) = (&mutation.mutant.name, Instant::now());
        assert!(mutation.is_switched, "{name} needs its own build");
        let violation = hunt(&executables, mutation, &deployments[name]);
        *found.lock().unwrap() += usize::from(violation.is_some());
        let result = violation.as_deref().unwrap_or("MISSED");
        println!("{:3} s  {name}: {result}", started.elapsed().as_secs());
    });
    let found = found.into_inner().unwrap();
    println!("\nfound {found} of {}", selected.len());
    if found * 100 >= selected.len() * MIN_PERCENT { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the first violation. Read it, because it need not be the mutant's.
fn hunt(executables: &Executables, mutation: &Mutation<'_>, deployment: &str) -> Option<String> {
    let seconds = env::var("HUNT_SECONDS").map_or(600, |seconds| seconds.parse().unwrap());
    let (scratch, (sender, violations)) = (TempDir::new().unwrap(), mpsc::channel());
    // Under root, PostgreSQL runs as another user.
    Command::new("chmod").arg("755").arg(scratch.path()).status().unwrap();
    let is_virtual = deployment.starts_with("on_");
    let mut command = Command::new(&executables[if is_virtual { "search" } else { "chaos" }]);
    if is_virtual {
        let from = (RandomState::new().hash_one(0) >> 24).to_string();
        command.args([deployment, "--nocapture"]).env("RUNS", "1000000").env("FROM", from);
    }
    command.env("DEPLOYMENT", deployment).env("CHAOS_SECONDS", seconds.to_string());
    command.env_remove("SEED").env_remove("FAULT").env("TMPDIR", scratch.path());
    command.envs(mutation.environment()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    thread::spawn(move || {
        let report = lines.skip_while(|line| !line.contains("FAILED ")).take(2);
        sender.send(report.collect::<String>()).ok();
    });
    let violation = violations.recv_timeout(Duration::from_secs(seconds)).ok();
    child.kill().and_then(|()| child.wait()).unwrap();
    violation.filter(|report| !report.is_empty())
}
