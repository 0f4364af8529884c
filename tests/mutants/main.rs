//! Mutation tests: each mutant in `rules/` breaks one rule, and its test in `killers.toml` must detect that.
//!
//! Every safety rule needs a mutant, in the file of its module. That includes rules against a lost lock,
//! a repeated or lost job, a hang or a leaked secret. A message, a metric or a tuning constant needs only
//! a test. If the mutant can break exclusion or token order on Redis, set its `invariant` to a row of
//! `docs/audit.md`, and choose a test that states that rule. The test may be slow only if the mutant sets
//! `keeps_exclusion`. Update the pattern when you change the code that it matches.
//!
//! Run `cargo test --all-features --test mutants`, optionally with these variables:
//!
//! | Variable | Effect |
//! |---|---|
//! | `MUTANT=a,b` | Runs only these mutants |
//! | `FILES="$(git diff --name-only main)"` | Runs the mutants whose code, rule or test is in these files, one per line, and those in `MUTANT` |
//! | `GROUP=sample` | Runs a fixed sample of the mutants that need no server and no build of their own |
//! | `GROUP=2/4` | Runs the second of four shards of the library's mutants |
//! | `GROUP=stores/consul` | Runs the mutants of one adapter crate |
//! | `SEARCH=1` | Replaces killers that are missing, ineffective or match several tests |
//! | `SEEDS=n` | Sets the number of schedules that a search tries; 1000 by default |
//! | `HUNT=1` | Measures the fault search instead, on the mutants in `hunt.toml` |
//! | `JOBS=n` | Sets the number of concurrent mutants; one per core by default |
//!
//! To direct a search, record a target and a broad filter as the killer first.
//!
//! Most mutants share one build in `target/mutants` and are selected at run time. The others, such as edits to
//! constants, each cost an incremental build. Only one run can use that directory at a time. The mutants of the
//! crates in `stores` need those crates' servers, and their killers cannot be searched for.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    reason = "a test harness that reports its progress"
)]

mod catalog;
mod source;
mod schema;
mod tree;
mod runner;
mod search;
mod adapters;
mod selection;
mod hunt;

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    env,
    fmt::Write,
    fs,
    path::Path,
    process::ExitCode,
    sync::Mutex,
    time::Instant,
};

use adapters::Adapters;
use catalog::Killer;
use runner::{Runner, Trial, in_parallel};
use schema::Mutation;
use selection::selection;
use tree::Tree;

type Failures = Mutex<Vec<String>>;

fn main() -> ExitCode {
    let started = Instant::now();
    let sources = source::sources(root());
    let killers = catalog::killers(root());
    // Unselected mutants are compiled too, so that every selection reuses the same build.
    let mut mutations = Vec::new();
    for mutant in catalog::mutants(root()) {
        let site = source::locate(&sources, &mutant).unwrap();
        mutations.push(Mutation::new(mutant, site, &sources));
    }
    if env::var("HUNT").is_ok_and(|value| value == "1") {
        // Unoptimized clients stall each other, which excuses outages.
        return hunt::run(&Tree::new(root(), &sources, "release"), mutations);
    }
    let (in_adapters, in_library): (Vec<usize>, Vec<usize>) = selection(&mutations)
        .into_iter()
        .partition(|index| adapters::contains(mutations[*index].site.source));
    let total = in_adapters.len() + in_library.len();
    let failures = Failures::default();
    if !in_library.is_empty() {
        let tree = Tree::new(root(), &sources, "test");
        run_library(&tree, &mut mutations, &in_library, &killers, &failures);
    }
    let copy = LazyCell::new(|| Adapters::new(root()));
    for mutation in in_adapters.iter().map(|index| &mutations[*index]) {
        report(mutation, &failures, || {
            let killer = killers.get(&mutation.mutant.name).ok_or("no killer is recorded")?;
            copy.check(mutation, killer).map(|()| killer.clone())
        });
    }

    let failures = failures.into_inner().unwrap();
    let count = total - failures.len();
    println!("\n{}killed {count} of {total} in {:.0?}", failures.concat(), started.elapsed());
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_library(
    tree: &Tree<'_>,
    mutations: &mut [Mutation<'_>],
    selected: &[usize],
    killers: &BTreeMap<String, Killer>,
    failures: &Failures,
) {
    let started = Instant::now();
    let killer = |mutation: &Mutation<'_>| killers.get(&mutation.mutant.name);
    let mut needed: BTreeSet<&str> =
        selected.iter().flat_map(|index| targets(killer(&mutations[*index]))).collect();
    if is_search() {
        needed.extend(search::IN_PROCESS);
    }
    let runner = Runner::new(&tree.path, tree.build_shared(mutations, &needed));
    let (switched, rebuilt): (Vec<&Mutation<'_>>, Vec<&Mutation<'_>>) =
        selected.iter().map(|index| &mutations[*index]).partition(|mutation| mutation.is_switched);
    println!(
        "built {} mutants in {:.0?}; {} need their own build",
        switched.len(),
        started.elapsed(),
        rebuilt.len()
    );

    let process = |mutation: &Mutation<'_>| {
        report(mutation, failures, || {
            let executables = if mutation.is_switched {
                runner.shared.clone()
            } else {
                tree.build(mutations, Some(mutation), &targets(killer(mutation)))?
            };
            kill(&Trial { runner: &runner, mutation, executables: &executables }, killer(mutation))
        });
    };
    in_parallel(switched.into_iter(), process);
    let rebuilt = try_without_build(&runner, rebuilt, killers, failures);
    // Individual builds overwrite the CLI binary, which the baselines need unmodified.
    let filters = rebuilt.iter().filter_map(|mutation| killer(mutation));
    in_parallel(filters.flat_map(|filter| runner.matching(filter)), |test| {
        runner.baseline(&test);
    });
    rebuilt.into_iter().for_each(process);
}

/// Edits PostgreSQL's schema as the client sends it. Returns the mutants that still need a build,
/// for example because their test installs the schema itself.
fn try_without_build<'a>(
    runner: &Runner,
    mutations: Vec<&'a Mutation<'a>>,
    killers: &BTreeMap<String, Killer>,
    failures: &Failures,
) -> Vec<&'a Mutation<'a>> {
    let remaining = Mutex::new(Vec::new());
    in_parallel(mutations.into_iter(), |mutation| {
        let trial = Trial { runner, mutation, executables: &runner.shared };
        match killers.get(&mutation.mutant.name) {
            Some(killer) if mutation.is_postgres_sql() && trial.check(killer).is_ok() => {
                report(mutation, failures, || Ok(killer.clone()));
            }
            _ => remaining.lock().unwrap().push(mutation),
        }
    });
    remaining.into_inner().unwrap()
}

fn report(
    mutation: &Mutation<'_>,
    failures: &Failures,
    kill: impl FnOnce() -> Result<Killer, String>,
) {
    let (started, result) = (Instant::now(), kill());
    let (name, rule) = (&mutation.mutant.name, &mutation.mutant.rule);
    let status = result.as_ref().map_or("NOT KILLED", |killer| &killer.test);
    println!("{:5.1} s  {name}: {status}", started.elapsed().as_secs_f64());
    failures
        .lock()
        .unwrap()
        .extend(result.err().map(|error| format!("{name} ({rule}): {error}\n")));
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn is_search() -> bool {
    env::var("SEARCH").is_ok_and(|value| value == "1")
}

fn targets(killer: Option<&Killer>) -> BTreeSet<&str> {
    match killer {
        Some(killer) => [&*killer.target].into(),
        None => search::IN_PROCESS.into_iter().chain(search::WITH_SERVERS).collect(),
    }
}

fn kill(trial: &Trial<'_>, recorded: Option<&Killer>) -> Result<Killer, String> {
    if !is_search() {
        let killer = recorded.ok_or("no killer is recorded; run with SEARCH=1")?;
        return trial.check(killer).map(|()| killer.clone());
    }
    let is_valid =
        |killer: &&Killer| trial.runner.matching(killer).len() == 1 && trial.check(killer).is_ok();
    if let Some(killer) = recorded.filter(is_valid) {
        return Ok(killer.clone());
    }
    let killer = search::search(trial, recorded).ok_or("survived the search")?;
    record(&trial.mutation.mutant.name, killer.clone());
    Ok(killer)
}

/// Saves each result immediately, so that an interrupted search can resume.
fn record(name: &str, killer: Killer) {
    static FILE: Mutex<()> = Mutex::new(());
    let _guard = FILE.lock().unwrap();
    let mut killers = catalog::killers(root());
    killers.insert(name.to_owned(), killer);
    let mut text =
        "# The test that detects each mutant. `SEARCH=1` updates this file; see main.rs.\n"
            .to_owned();
    for (name, Killer { target, test, seed }) in killers {
        let seed = seed.map_or_default(|seed| format!(", seed = {seed}"));
        writeln!(text, "{name} = {{ target = {target:?}, test = {test:?}{seed} }}").unwrap();
    }
    fs::write(root().join(catalog::KILLERS), text).unwrap();
}
