//! Runs many schedules, and shrinks and replays failures.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

use proptest::{prelude::*, sample::subsequence};

use crate::{
    contended::CONTENDED_SEEDS,
    plan::{BATCHED_SEEDS, Plan},
    recipe::{SHARED_SEEDS, TICKET_SEEDS},
    run::{Report, run},
};

pub(crate) fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

/// Selects the length of a search: short in a debug build, and long in the release build of `.ci/run --full`.
pub(crate) const fn short_or_long<T: Copy>(short: T, long: T) -> T {
    if cfg!(debug_assertions) { short } else { long }
}

/// Fails with the trace of the smallest schedule that still shows the violation.
#[track_caller]
pub(crate) fn check(plan: &Plan) -> Report {
    let report = run(plan, false);
    if !report.violations.is_empty() {
        let plan = smallest(plan);
        let report = run(&plan, true);
        panic!(
            "seed {} violates {:#?}\nin {plan:#?}\n{}\nreplay with SEED={}",
            plan.seed, report.violations, report.trace, plan.seed
        );
    }
    report
}

/// Leaves out faults and operations, one after another, as long as the schedule still fails.
fn smallest(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    let all = |n: usize| (0..n).collect::<Vec<_>>();
    let without = |n: usize, index: usize| (0..n).filter(|i| *i != index).collect::<Vec<_>>();
    loop {
        let size = plan.faults.len() + plan.operations();
        for index in (0..size).rev() {
            let (faults, operations) = (plan.faults.len(), plan.operations());
            let smaller = match index.checked_sub(faults) {
                Some(index) => plan.only(&all(faults), &without(operations, index)),
                None => plan.only(&without(faults, index), &all(operations)),
            };
            if !run(&smaller, false).violations.is_empty() {
                plan = smaller;
            }
        }
        if plan.faults.len() + plan.operations() == size {
            return plan;
        }
    }
}

/// Calls `check` for `runs` seeds starting at `from`, on all cores.
pub(crate) fn for_each_seed(from: u64, runs: u64, check: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(from);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                seeds.take_while(|seed| *seed < from + runs).for_each(&check);
            });
        }
    });
}

/// Checks `runs` schedules, starting at seed `from`.
fn check_all(from: u64, runs: u64) {
    let started = Instant::now();
    let [acquired, tokens, expected, operations] = [const { AtomicU64::new(0) }; 4];
    for_each_seed(from, runs, |seed| {
        let report = check(&Plan::of_seed(seed));
        acquired.fetch_add(report.acquired as u64, Ordering::Relaxed);
        tokens.fetch_add(report.tokens as u64, Ordering::Relaxed);
        expected.fetch_add(report.expected.len() as u64, Ordering::Relaxed);
        operations.fetch_add(report.operations, Ordering::Relaxed);
    });
    let took = started.elapsed();
    let (acquired, expected) = (acquired.into_inner(), expected.into_inner());
    println!(
        "{runs} schedules from seed {from} in {took:.1?} ({:.0} a second): {acquired} locks, {} \
         of them with tokens, {} operations on masters, {expected} violations that broken assumptions explain",
        runs as f64 / took.as_secs_f64(),
        tokens.into_inner(),
        operations.into_inner(),
    );
    // Guards against schedules that acquire nothing and a checker that detects nothing.
    assert!(acquired > runs, "too few locks: {acquired}");
    let breaks_assumptions = runs >= 1_000 && from / CONTENDED_SEEDS != 1;
    assert!(!breaks_assumptions || expected > 0, "broken assumptions showed no violation");
}

pub(crate) fn from_and_runs() -> (u64, u64) {
    let runs = short_or_long(80, 20_000);
    (number("FROM").unwrap_or(0), number("RUNS").unwrap_or(runs))
}

// `RUNS` sets the number of schedules.
#[test]
fn no_schedule_breaks_a_promise() {
    let (from, runs) = from_and_runs();
    check_all(from, runs);
}

// Runs a quarter as many schedules.
#[test]
fn no_schedule_breaks_a_promise_with_batching() {
    let (from, runs) = from_and_runs();
    check_all(BATCHED_SEEDS + from, runs / 4);
}

#[test]
fn no_schedule_breaks_a_semaphore_or_read_write_lock() {
    let (from, runs) = from_and_runs();
    check_all(SHARED_SEEDS + from, runs / 4);
}

#[test]
fn no_schedule_breaks_a_ticket() {
    let (from, runs) = from_and_runs();
    check_all(TICKET_SEEDS + from, runs / 4);
}

#[test]
fn no_schedule_breaks_a_contended_lock() {
    let (from, runs) = from_and_runs();
    check_all(CONTENDED_SEEDS + from, runs / 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(short_or_long(20, 2_000)))]

    // Parts of schedules: proptest shrinks a failure to the faults and operations that it needs.
    #[test]
    fn no_part_of_a_schedule_breaks_a_promise(
        (seed, faults, operations) in any::<u64>().prop_flat_map(|seed| {
            let plan = Plan::of_seed(seed);
            let all = |n: usize| (0..n).collect::<Vec<_>>();
            (
                Just(seed),
                subsequence(all(plan.faults.len()), 0..=plan.faults.len()),
                subsequence(all(plan.operations()), 0..=plan.operations()),
            )
        }),
    ) {
        let plan = Plan::of_seed(seed).only(&faults, &operations);
        let report = run(&plan, false);
        prop_assert!(report.violations.is_empty(), "{:?} in {plan:?}", report.violations);
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 0..short_or_long(10, 50) {
        let plan = Plan::of_seed(seed);
        let (first, second) = (run(&plan, true), run(&plan, true));
        assert!(first.trace.lines().count() > 50, "nothing happened in seed {seed}");
        assert_eq!(first.trace, second.trace, "seed {seed}");
    }
}

/// Replays `SEED` with its trace; without it, seed 0.
#[test]
fn replay() {
    let seed = number("SEED").unwrap_or(0);
    let plan = Plan::of_seed(seed);
    println!("{plan:#?}");
    let report = run(&plan, true);
    println!("{}", report.trace);
    println!("expected, since {:?}: {:#?}", report.broken, report.expected);
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
}
