//! Runs many schedules, and replays one.

use std::{
    collections::BTreeMap,
    env, fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    sync::Mutex,
};

use quorumlock::conformance::chaos::{
    self, Call, Entry, Event, Finding, History, Outcome, Plan, Recipe, Rule, SECOND, Summary,
    micros, workload::Dice,
};

use crate::{
    log,
    planting::Rates,
    redis::{self, Redis},
    store::{self, Store},
    support::seeds::{for_each_seed, number, short_or_long},
};

/// A search of this many schedules must reach every fault and outcome.
const LONG: u64 = 1_000;

struct Report {
    history: History,
    findings: Vec<Finding>,
    summary: Summary,
}

fn deployment(seed: u64) -> &'static str {
    if seed.is_multiple_of(2) { "simulated-redis" } else { "simulated-store" }
}

fn run(seed: u64) -> Report {
    let is_redis = deployment(seed) == "simulated-redis";
    let mut plan = Plan::draw(seed, if is_redis { redis::SETTINGS } else { store::SETTINGS });
    // Many short schedules find more than a few long ones.
    let dice = Dice::new(seed + 2);
    (plan.length, plan.pause) =
        (plan.ttl * dice.pick(&[2, 2, 2, 2, 3, 3, 3, 5]), plan.ttl / dice.pick(&[2, 2, 4, 4, 10]));
    let max_recipes = if dice.chance(4) { Recipe::ALL.len() } else { dice.pick(&[2, 3, 4]) };
    while plan.recipes.len() > max_recipes {
        plan.recipes.remove(1 + dice.below(plan.recipes.len() - 1));
    }
    if dice.chance(30) {
        let pause = plan.pause;
        plan = plan.with_ledger(pause);
    }
    if dice.chance(30) {
        plan = plan.with_extra_recipe();
    }
    let only_faults: Vec<_> =
        env::var("FAULT").iter().flat_map(|list| list.split(',')).map(Into::into).collect();
    let plan = plan.with_only_faults(&only_faults);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let history = runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
        let _log = env::var("LOG").ok().map(|level| log::print(level.parse().unwrap()));
        if is_redis {
            let redis = Redis::new(&plan);
            if env::var_os("TRACE").is_some() {
                redis.cluster.start_trace();
            }
            let result = chaos::run(&redis, &redis.processes, &plan).await;
            print!("{}", redis.cluster.take_trace());
            result
        } else {
            let store = Store::new(&plan);
            chaos::run(&store, &store.processes, &plan).await
        }
    });
    let findings = chaos::check(&history);
    Report { summary: Summary::new(&history, &findings), history, findings }
}

impl Report {
    fn violations(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.excuse.is_none())
    }

    /// Saves the history and its timeline, and returns their path without the extension.
    fn save(&self) -> String {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("search-{}", self.history.plan.seed));
        let mut history = self.history.clone();
        history.record_commit();
        fs::write(path.with_extension("jsonl"), history.to_json_lines()).unwrap();
        fs::write(path.with_extension("svg"), chaos::timeline(&self.history, &self.findings))
            .unwrap();
        path.display().to_string()
    }

    /// Prints a violation with its excerpt, and saves the history.
    fn print(&self, violation: &Finding) {
        let History { plan, profile, .. } = &self.history;
        println!(
            "VIOLATION {}, seed {}, {} nodes, setting {:?}:\n  {violation}\n{}history and timeline: {}.*\n\
             repeat: SEED={1} cargo test --all-features --test search replay -- --nocapture",
            profile.name,
            plan.seed,
            profile.nodes,
            plan.setting,
            violation.excerpt(&self.history),
            self.save(),
        );
    }

    #[track_caller]
    fn assert_none(&self, violation: Option<&Finding>) {
        if let Some(violation) = violation {
            self.print(violation);
            panic!("seed {} violates {violation}", self.history.plan.seed);
        }
    }

    #[track_caller]
    fn assert_no_violation(&self) {
        self.assert_none(self.violations().next());
    }
}

/// Runs `runs` seeds from `from` on, and stops at the first violation that is not tolerated.
fn search(from: u64, runs: u64) {
    let only = env::var("DEPLOYMENT").ok();
    let totals = Mutex::new(BTreeMap::<_, Summary>::new());
    let tolerated = Mutex::new(Vec::new());
    for_each_seed(from, runs, |seed| {
        if only.as_ref().is_some_and(|name| name != deployment(seed)) {
            return;
        }
        let mut report = run(seed);
        if let Some(directory) = env::var_os("HISTORIES") {
            report.history.record_commit();
            let file = Path::new(&directory).join(format!("{seed}.jsonl"));
            fs::write(file, report.history.to_json_lines()).unwrap();
        }

        report.assert_none(report.violations().find(|finding| !is_tolerated(finding.rule)));
        if let Some(violation) = report.violations().next() {
            report.print(violation);
            tolerated.lock().unwrap().push(seed);
        }
        totals.lock().unwrap().entry(deployment(seed)).or_default().add(&report.summary);
    });

    let totals = totals.into_inner().unwrap();
    assert!(!totals.is_empty(), "DEPLOYMENT must be simulated-redis or simulated-store");
    for (name, total) in &totals {
        println!("{name}, from seed {from}: {total}");
        assert!(total.grants > total.schedules * 10, "the schedules made too little progress");
        let unreached = total.unreached();
        let is_exhaustive = runs >= LONG && env::var_os("FAULT").is_none();
        assert!(!is_exhaustive || unreached.is_empty(), "never reached: {unreached:?}");
    }

    let tolerated = tolerated.into_inner().unwrap();
    let schedules = totals.values().map(|total| total.schedules).sum();
    println!("seeds to diagnose: {tolerated:?}");
    assert!(is_rare(tolerated.len(), schedules), "too many of {schedules}: {tolerated:?}");
}

/// Whether a violation can be a documented limit that the checker does not model.
fn is_tolerated(rule: Rule) -> bool {
    matches!(rule, Rule::HolderSurvives | Rule::Readiness)
}

/// At most 1 in 1,000 schedules may have a tolerated violation, so a shorter search allows none.
fn is_rare(tolerated: usize, schedules: u64) -> bool {
    u64::try_from(tolerated).unwrap() * 1_000 <= schedules
}

#[test]
fn a_few_schedules_break_no_promise() {
    search(100, 6);
}

#[test]
#[ignore = "slow"]
fn no_schedule_breaks_a_promise() {
    search(number("FROM").unwrap_or(0), number("RUNS").unwrap_or(short_or_long(60, 10_000)));
}

#[test]
fn only_rare_losses_and_wrong_readiness_are_tolerated() {
    use Rule::{Exclusion, IncreasingTokens, JobRunsOnce, Ledger, TicketSurvives};

    assert!(is_rare(0, 60) && is_rare(5, 5_000));
    assert!(!is_rare(1, 999) && !is_rare(6, 5_000));
    for rule in [Exclusion, IncreasingTokens, Ledger, TicketSurvives, JobRunsOnce] {
        assert!(!is_tolerated(rule), "{rule:?}");
    }
}

#[test]
#[ignore = "slow"]
fn checker_reports_planted_violations() {
    let total = Mutex::new(Rates::default());
    // The moments of one history meet the same faults, so the rates of 40 histories vary by 15 points.
    for_each_seed(0, 200, |seed| {
        let rates = Rates::measure(&run(seed).history, 12);
        total.lock().unwrap().add(&rates);
    });

    let Rates(rates) = total.into_inner().unwrap();
    for (kind, floor) in [
        ("second holder", 97),
        ("repeated token", 97),
        ("reader beside a writer", 97),
        ("writer beside a reader", 97),
        ("reader with a writer's token", 97),
        ("lock lost while valid", 85),
        ("lock not renewed", 70),
        ("repeated job", 75),
        ("ticket ended early", 60),
        ("free lock refused", 50),
    ] {
        assert!(rates[kind].planted >= 10 && rates[kind].percent() >= floor, "{kind}: {rates:?}");
    }
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_the_same_history() {
    let digests = Mutex::new(BTreeMap::new());
    for_each_seed(0, number("RUNS").unwrap_or(20), |seed| {
        let history = run(seed).history;
        let text = history.to_json_lines();
        assert!(history == run(seed).history, "seed {seed}");
        assert!(History::from_json_lines(&text) == Ok(history), "seed {seed}");
        digests.lock().unwrap().insert(seed, digest(&text));
    });

    // A seed that fails in a release build must replay in a debug build, so `.ci/run` compares this line.
    println!("\ndigest of the histories: {:016x}", digest(&digests.into_inner().unwrap()));
}

fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[test]
fn replay() {
    let report = run(number("SEED").unwrap_or(0));
    println!("{}\nhistory and timeline: {}.*", report.summary, report.save());
    report.assert_no_violation();
}

#[test]
fn partitions_slow_down_while_a_store_refuses_requests() {
    let report = run(700_000_273);
    assert!(report.history.plan.recipes.contains(&Recipe::Partitions));
    assert!(report.history.to_json_lines().contains("Refusal"));
    report.assert_no_violation();
}

/// As a second grant, an extension would meet an excused overlap again, but without its excuse.
#[tokio::test(start_paused = true)]
async fn extension_is_not_recorded_as_a_grant() {
    let plan = Plan { recipes: vec![Recipe::TryAcquire], ..Plan::draw(0, &[]) };
    let redis = Redis::new(&plan);
    let history = chaos::run(&redis, &redis.processes, &plan).await;

    let successes = |expected| {
        let is_success = |entry: &&Entry| matches!(entry.event, Event::Returned { call, outcome: Outcome::Ok, .. } if call == expected);
        history.entries.iter().filter(is_success).count()
    };
    let name = plan.lock(Recipe::TryAcquire);
    let is_grant =
        |entry: &&Entry| matches!(&entry.event, Event::Granted { lock, .. } if *lock == name);
    let grants = history.entries.iter().filter(is_grant).count();
    assert!(successes(Call::Extend) > 0);
    assert_eq!(grants, successes(Call::Acquire(Recipe::TryAcquire)));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn dense_schedules_include_full_recoveries_between_crashes() {
    let mut recoveries = 0;
    for seed in 0..8 {
        let plan = Plan {
            is_dense: true,
            only_faults: vec!["crash".to_owned()],
            recipes: vec![Recipe::Probe],
            ..Plan::draw(seed, &[])
        };
        let redis = Redis::new(&plan);
        let history = chaos::run(&redis, &redis.processes, &plan).await;

        let profile = &history.profile;
        let excused = micros(profile.reconnection + profile.quarantine);
        let is_fault = |entry: &&Entry| {
            matches!(entry.event, Event::FaultBegan { .. } | Event::FaultEnded { .. })
        };
        let edges: Vec<_> = history.entries.iter().filter(is_fault).collect();
        let rests =
            edges.windows(2).filter(|pair| matches!(pair[1].event, Event::FaultBegan { .. }));
        recoveries += rests.filter(|pair| pair[1].at - pair[0].at > excused + 5 * SECOND).count();
    }
    assert!(recoveries > 0, "each crash came while the previous one still excused failures");
}
