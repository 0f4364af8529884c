//! Finds the fastest test that kills a mutant.

use std::{env, time::Duration};

use crate::{
    catalog::Killer,
    runner::{Outcome, Trial, in_parallel},
};

/// The targets that need no server.
pub(crate) const IN_PROCESS: [&str; 3] = ["lib", "sim", "search"];
/// Searched only for mutants without a recorded target.
pub(crate) const WITH_SERVERS: [&str; 3] = ["redis", "cli", "etcd"];
/// Tests that are slow, or that depend on a seed.
const EXCLUDED: [&str; 7] = [
    "fencing::model",
    "::checker_reports_planted",
    "soak::",
    "::no_schedule_",
    "::a_few_schedules",
    "::same_seed",
    REPLAY,
];
/// The test in `search` that replays the schedule `SEED`.
const REPLAY: &str = "schedules::replay";
/// A failure is preferred to a hang, until this many tests have hung.
const MAX_HANGS: usize = 4;

/// Tries unit and simulated tests, the previous filter, the rest of its target, and finally seeds.
///
/// Seeds come last because any change to the simulation invalidates them.
pub(crate) fn search(trial: &Trial<'_>, previous: Option<&Killer>) -> Option<Killer> {
    let whole =
        |target: &str| Killer { target: target.to_owned(), test: String::new(), seed: None };
    let mut filters: Vec<Killer> = IN_PROCESS.map(whole).into();
    match previous {
        Some(killer) if IN_PROCESS.contains(&&*killer.target) => {}
        Some(killer) => filters.extend([killer.clone(), whole(&killer.target)]),
        None => filters.extend(WITH_SERVERS.map(whole)),
    }
    filters.dedup();
    // Without a server, a test can only detect that a script's text has changed.
    let is_useful = |target: &str| {
        trial.executables.contains_key(target)
            && !(trial.mutation.site.source.is_lua && IN_PROCESS.contains(&target))
    };
    let Some(found) = filters
        .iter()
        .filter(|filter| is_useful(&filter.target))
        .find_map(|filter| fastest(trial, filter))
    else {
        let is_simulated = |killer: &Killer| ["sim", "search"].contains(&&*killer.target);
        return (is_useful("search") && previous.is_none_or(is_simulated))
            .then(|| first_seed(trial))?;
    };
    // Without its module path, the name stays valid when the test moves.
    let short = Killer { test: found.test.rsplit("::").next()?.to_owned(), ..found.clone() };
    Some(if trial.runner.matching(&short).len() == 1 { short } else { found })
}

fn fastest(trial: &Trial<'_>, filter: &Killer) -> Option<Killer> {
    let Trial { runner, mutation, .. } = trial;
    let mut tests = runner.matching(filter);
    tests.retain(|test| !EXCLUDED.iter().any(|part| test.test.contains(part)));
    in_parallel(tests.iter(), |test| drop(runner.baseline(test)));
    let has_coverage = mutation.is_switched && !mutation.site.source.is_lua;
    let mut candidates: Vec<(Duration, Killer)> = (tests.into_iter())
        .filter_map(|test| Some((runner.baseline(&test)?, test)))
        .filter(|(baseline, _)| !has_coverage || baseline.reached.contains(&mutation.mutant.name))
        .map(|(baseline, test)| (baseline.duration, test))
        .collect();
    candidates.sort();
    let mut hung = Vec::new();
    for (duration, test) in candidates {
        match trial.run(&test, duration * 3 + Duration::from_secs(5)) {
            Outcome::Failed if trial.is_reproducible(&test) => return Some(test),
            Outcome::TimedOut if hung.len() == MAX_HANGS => break,
            Outcome::TimedOut => hung.push(test),
            Outcome::Failed | Outcome::Passed => {}
        }
    }
    hung.into_iter().find(|test| trial.check(test).is_ok())
}

fn first_seed(trial: &Trial<'_>) -> Option<Killer> {
    let seeds: u64 = env::var("SEEDS").map_or(1_000, |seeds| seeds.parse().unwrap());
    let replay =
        |seed| Killer { target: "search".to_owned(), test: REPLAY.to_owned(), seed: Some(seed) };
    (0..seeds).map(replay).find(|test| {
        trial.run(test, Duration::from_secs(10)) != Outcome::Passed && trial.check(test).is_ok()
    })
}
