//! Measures simultaneous calls of one client.
//!
//! Each burst runs in a separate process to isolate its memory use.

use quorumlock::Locker;

use crate::{
    child::Running,
    cpu,
    dataset::{Dataset, Metric, OURS},
    plan::{Plan, in_turn, runtime},
    support::{
        Fleet,
        bursts::{Burst, Call, Names},
    },
    uncontended::count,
};

pub const NAME: &str = "bursts";
pub const MODE: &str = "burst";

pub const TIME: Metric = Metric::new("time", "ms");
pub const VERSUS_RUN: Metric = Metric::new("time × `run`", "");
pub const TIME_GROWTH: Metric = Metric::new("growth of time", "");
pub const MEMORY_GROWTH: Metric = Metric::new("growth of memory", "");
pub const ERRORS: Metric = Metric::new("errors in all rounds", "");

/// The first row is the baseline.
const ROWS: [(&str, Call, Names); 4] = [
    ("`run` on new names", Call::Run, Names::New),
    ("`try_run` of a held lock", Call::TryRun, Names::Held),
    ("`once` of a running job", Call::Once, Names::Held),
    ("`holder` of a held lock", Call::Holder, Names::Held),
];

#[derive(Clone, Copy, Default)]
struct Sample {
    ms: f64,
    bytes: f64,
    errors: f64,
}

pub fn run(plan: Plan, data: &mut Dataset) {
    let sizes = if plan == Plan::Smoke { [40, 100, 400] } else { [4_000, 10_000, 40_000] };
    for nodes in plan.settings(&[1, 3]).iter().copied() {
        let fleet = Fleet::start(nodes);
        let rounds: Vec<_> =
            (0..plan.pick(5, 1)).map(|round| measure_round(&fleet, sizes, round)).collect();

        for (row, (label, ..)) in ROWS.iter().enumerate() {
            let setting = format!("{}, {label}", count(nodes, "node"));
            let mut errors = 0.0;
            for round in &rounds {
                let [small, medium, large] = round[row];
                let [_, baseline, _] = round[0];
                data.add(NAME, &setting, TIME, OURS, medium.ms);
                data.add(NAME, &setting, VERSUS_RUN, OURS, medium.ms / baseline.ms);
                data.add(NAME, &setting, TIME_GROWTH, OURS, large.ms / small.ms);
                data.add(NAME, &setting, MEMORY_GROWTH, OURS, large.bytes / small.bytes);
                errors += small.errors + medium.errors + large.errors;
            }
            data.add(NAME, &setting, ERRORS, OURS, errors);
        }
    }
}

/// Measures each row at each size.
fn measure_round(fleet: &Fleet, sizes: [usize; 3], round: usize) -> [[Sample; 3]; ROWS.len()] {
    let mut samples = [[Sample::default(); 3]; ROWS.len()];
    let rows: Vec<_> = (0..ROWS.len()).collect();
    for row in in_turn(&rows, round) {
        let (_, call, names) = ROWS[row];
        samples[row] = sizes.map(|calls| measure(fleet, Burst { call, names, calls }));
    }
    samples
}

fn measure(fleet: &Fleet, Burst { call, names, calls }: Burst) -> Sample {
    fleet.iter().for_each(|server| server.ok(&["FLUSHALL"]));
    let urls = fleet.urls().join(",");
    let arguments = [MODE, &urls, &format!("{call:?}"), &format!("{names:?}"), &calls.to_string()];
    let line = Running::start(&arguments).line();

    let numbers: Vec<f64> = line.split(' ').filter_map(|number| number.parse().ok()).collect();
    let [ms, bytes, errors, least_validity] = numbers[..] else { panic!("{line}") };
    assert!(least_validity > 0.0, "{calls} calls of {call:?} cost an unrelated lock");
    Sample { ms, bytes, errors }
}

/// Child entry point. Prints the milliseconds, the bytes of memory, the number of errors, and the
/// least validity of an unrelated lock in seconds.
pub fn child(arguments: &[&str]) {
    let [urls, call, names, calls] = arguments else { panic!("{arguments:?}") };
    let burst = Burst {
        call: Call::ALL.into_iter().find(|known| format!("{known:?}") == *call).expect("a call"),
        names: if *names == "Held" { Names::Held } else { Names::New },
        calls: calls.parse().expect("a number"),
    };
    runtime().block_on(async {
        let locker = connect(urls).await;
        let other = connect(urls).await;
        let before = cpu::peak_resident();
        let report = Box::pin(burst.run(&locker, &other)).await;

        if let Some(error) = report.unexplained_error().or(report.errors.first()) {
            eprintln!("{error}");
        }
        println!(
            "{:.1} {} {} {:.1}",
            report.elapsed.as_secs_f64() * 1e3,
            cpu::peak_resident() - before,
            report.errors.len(),
            report.least_validity.as_secs_f64()
        );
    });
}

/// Accepts any backend, for profiling.
async fn connect(urls: &str) -> Locker {
    Locker::builder().urls(urls).new_fleet().connect().await.expect("connected")
}
