//! Benchmarks quorumlock against other lock libraries and writes a report.
//!
//! Usage: `benches/run [--quick | --smoke] [--out DIR] [SCENARIO…]`.
//!
//! The scenarios are `uncontended`, `profile`, `deployments`, `failing`, `contention`, `renewals`
//! and `wide-area`; all run by default. Each result is printed as `scenario/setting/metric ours
//! peer ratio`. A full run of all scenarios writes `docs/benchmarks.md`. Other runs write a report
//! only with `--out`.
//!
//! The run starts its own servers and clients on 127.0.0.1 and stops them on exit.

use std::{
    env, fs,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant},
};

mod book;
mod child;
mod contention;
mod cpu;
mod deployments;
#[cfg(feature = "etcd")]
mod etcd;
mod failing;
mod floor;
mod locker;
mod machine;
mod measure;
mod plan;
mod profile;
mod quiet;
mod renewals;
mod report;
mod servers;
mod shared;
mod targets;
mod uncontended;
mod wide_area;
/// Server and proxy fixtures shared with the library's tests.
#[path = "../../../tests/support/mod.rs"]
mod support;

use book::Book;
use plan::Plan;

/// The extra time that each scenario of a full run may spend avoiding background load.
const PATIENCE: Duration = Duration::from_secs(20);

type Scenario = fn(Plan, &mut Book);

const SCENARIOS: &[(&str, Scenario)] = &[
    (uncontended::NAME, uncontended::run),
    (profile::NAME, profile::run),
    (deployments::NAME, deployments::run),
    (failing::NAME, failing::run),
    (contention::NAME, contention::run),
    (shared::NAME, shared::run),
    (renewals::NAME, renewals::run),
    (wide_area::NAME, wide_area::run),
    #[cfg(feature = "etcd")]
    (etcd::NAME, etcd::run),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [child::ARGUMENT, "pairs", ref rest @ ..] => uncontended::child_pairs(rest),
        [child::ARGUMENT, "contend", ref rest @ ..] => contention::contend(rest),
        [child::ARGUMENT, "permits", ref rest @ ..] => shared::child_permits(rest),
        [child::ARGUMENT, "hold", ref rest @ ..] => renewals::child_holds(rest),
        [child::ARGUMENT, "wait", ref rest @ ..] => renewals::child_waits(rest),
        _ => match Arguments::read(&arguments) {
            Ok(wish) => return wish.fulfil(),
            Err(what) => {
                eprintln!("{what}\n\nbenches/run [--quick | --smoke] [--out DIR] [SCENARIO…]");
                return ExitCode::from(2);
            }
        },
    }
    ExitCode::SUCCESS
}

/// The parsed command-line arguments.
struct Arguments {
    plan: Plan,
    scenarios: Vec<(&'static str, Scenario)>,
    /// The output directory for the report.
    out: Option<PathBuf>,
}

impl Arguments {
    fn read(arguments: &[&str]) -> Result<Self, String> {
        let (mut plan, mut out, mut scenarios) = (Plan::Full, None, Vec::new());
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            match *argument {
                "--quick" => plan = Plan::Quick,
                "--smoke" => plan = Plan::Smoke,
                "--out" => {
                    out = Some(arguments.next().ok_or("--out needs a folder")?.into());
                }
                name => {
                    let known = SCENARIOS.iter().find(|(known, _)| known.replace(' ', "-") == name);
                    scenarios.push(*known.ok_or_else(|| format!("there is no scenario {name}"))?);
                }
            }
        }
        if scenarios.is_empty() {
            scenarios = SCENARIOS.to_vec();
            if !profile::is_possible() {
                eprintln!("without the scenario profile, which needs perf and the right to use it");
                scenarios.retain(|(name, _)| *name != profile::NAME);
            }
            if plan == Plan::Full && out.is_none() {
                out = Some(PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs")));
            }
        }
        Ok(Self { plan, scenarios, out })
    }

    fn fulfil(self) -> ExitCode {
        let mut book = Book::default();
        let started = Instant::now();
        for (name, run) in self.scenarios {
            book.gauge.patience = self.plan.pick(PATIENCE, Duration::ZERO);
            run(self.plan, &mut book);
            let lines = book.lines(name);
            print!("{lines}");
            if lines.is_empty() {
                eprintln!("{name}: no figures");
                return ExitCode::FAILURE;
            }
        }
        for target in targets::all(&book) {
            let (seen, limit) = (target.seen_text(), target.limit_text());
            println!("target {}: {}, {limit}: {seen}", target.verdict(), target.text);
        }
        println!("took {:.0} s; {}", started.elapsed().as_secs_f64(), book.gauge.text());
        if let Some(out) = self.out {
            fs::create_dir_all(&out).expect("the folder is made");
            report::write(&book, self.plan, started.elapsed(), &out)
                .expect("the report is written");
            println!("wrote {}", out.join("benchmarks.md").display());
        }
        ExitCode::SUCCESS
    }
}
