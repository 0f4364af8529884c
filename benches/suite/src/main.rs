//! Benchmarks quorumlock against other lock libraries and writes a report.
//!
//! See `benches/run` for usage. Each result is printed as `scenario/setting/metric ours peer ratio`.
//!
//! The run starts its own servers and clients on 127.0.0.1 and stops them on exit.

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::ExitCode,
    time::Instant,
};

mod baselines;
mod bursts;
mod dataset;
mod charts;
mod child;
mod concurrent_sql;
mod contention;
mod counts;
mod cpu;
mod delay;
mod deployments;
#[cfg(feature = "etcd")]
mod etcd;
mod error;
mod eviction;
mod failing;
mod faults;
mod held_locks;
mod latency;
mod locker;
mod machine;
mod measure;
mod network;
mod overload;
mod plan;
mod postgres;
mod previous;
mod quiet;
mod readers;
mod report;
mod results;
mod round_trips;
mod sharding;
mod shared;
mod store_calls;
mod stores;
mod timeline;
mod uncontended;

use dataset::Dataset;
use error::Failure;
use plan::Plan;
use results::Run;
use test_support as support;

const USAGE: &str = "Usage: benches/run [--quick | --smoke] [--update] [--out DIR] [SCENARIO…]";

type Scenario = fn(Plan, &mut Dataset);

const SCENARIOS: &[(&str, Scenario)] = &[
    (network::NAME, network::run),
    (faults::NAME, faults::run),
    (uncontended::NAME, uncontended::run),
    (latency::NAME, latency::run),
    (round_trips::NAME, round_trips::run),
    (counts::NAME, counts::run),
    (timeline::NAME, timeline::run),
    (deployments::NAME, deployments::run),
    (sharding::NAME, sharding::run),
    (eviction::NAME, eviction::run),
    (failing::NAME, failing::run),
    (contention::NAME, contention::run),
    (readers::NAME, readers::run),
    (bursts::NAME, bursts::run),
    (overload::NAME, overload::run),
    (held_locks::NAME, held_locks::run),
    (postgres::NAME, postgres::run),
    (stores::NAME, stores::run),
    #[cfg(feature = "etcd")]
    (etcd::NAME, etcd::run),
];

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [child::ARGUMENT, "pairs", ref rest @ ..] => uncontended::child_pairs(rest),
        [child::ARGUMENT, "contend", ref rest @ ..] => contention::contend(rest),
        [child::ARGUMENT, counts::client::MODE, ref rest @ ..] => counts::client::run(rest),
        [child::ARGUMENT, counts::quorum::MODE, ref rest @ ..] => counts::quorum::run(rest),
        [child::ARGUMENT, counts::readers::MODE, ref rest @ ..] => counts::readers::run(rest),
        [child::ARGUMENT, readers::entry::MODE, ref rest @ ..] => readers::entry::child(rest),
        [child::ARGUMENT, held_locks::client::MODE, ref rest @ ..] => held_locks::client::run(rest),
        [child::ARGUMENT, store_calls::MODE, ref rest @ ..] => store_calls::child(rest),
        [child::ARGUMENT, "trial", ref rest @ ..] => faults::child_trial(rest),
        [child::ARGUMENT, "version"] => println!("{}", machine::locked("quorumlock")),
        [child::ARGUMENT, bursts::MODE, ref rest @ ..] => bursts::child(rest),
        _ => match Arguments::parse(&arguments).map(Arguments::run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                eprintln!("{error}");
                return ExitCode::FAILURE;
            }
            Err(error) => {
                eprintln!("{error}\n\n{USAGE}");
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
    /// Whether to add to the results saved in `out`.
    is_update: bool,
}

impl Arguments {
    fn parse(arguments: &[&str]) -> Result<Self, String> {
        let mut parsed =
            Self { plan: Plan::Full, scenarios: Vec::new(), out: None, is_update: false };
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            match *argument {
                "--quick" => parsed.plan = Plan::Quick,
                "--smoke" => parsed.plan = Plan::Smoke,
                "--update" => parsed.is_update = true,
                "--out" => {
                    parsed.out = Some(arguments.next().ok_or("--out requires a directory")?.into());
                }
                name => {
                    let known = SCENARIOS.iter().find(|(known, _)| *known == name);
                    parsed
                        .scenarios
                        .push(*known.ok_or_else(|| format!("unknown scenario {name:?}"))?);
                }
            }
        }
        if parsed.plan == Plan::Full && (parsed.is_update || parsed.scenarios.is_empty()) {
            parsed.out.get_or_insert(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs").into());
        }
        if parsed.is_update && parsed.out.is_none() {
            return Err("--update with --quick or --smoke requires --out".to_owned());
        }
        if parsed.scenarios.is_empty() && !parsed.is_update {
            parsed.scenarios.extend(SCENARIOS);
        }
        Ok(parsed)
    }

    fn run(self) -> Result<(), Failure> {
        let mut runs = match &self.out {
            Some(out) if self.is_update => results::load(out)?,
            _ => Vec::new(),
        };
        let environment = results::environment(self.plan);
        // Rounds from another commit or machine are not comparable.
        let is_repeated = |run: &Run| self.scenarios.iter().any(|(name, _)| run.scenario == *name);
        runs.retain(|run| run.environment == environment || !is_repeated(run));

        let mut failed = Vec::new();
        let mut data = Dataset::default();
        data.gauge.is_enabled = self.plan == Plan::Full;
        for (name, run) in self.scenarios {
            let started = Instant::now();
            let disturbed_before = data.gauge.disturbed;
            data.figures.clear();
            // A failed scenario must not discard the results of the others.
            if catch_unwind(AssertUnwindSafe(|| run(self.plan, &mut data))).is_err() {
                failed.push(name);
            } else if !data.figures.is_empty() {
                println!("{}{name} took {:.0?}", data.lines(name), started.elapsed());
                let disturbed = data.gauge.disturbed - disturbed_before;
                runs.push(Run {
                    scenario: name.to_owned(),
                    environment: environment.clone(),
                    seconds: started.elapsed().as_secs_f64(),
                    disturbed,
                    figures: data.figures.clone(),
                });
                if let Some(out) = &self.out {
                    results::save(&runs, out)?;
                }
            }
        }
        data.figures.clear();
        for figure in runs.iter().flat_map(|run| &run.figures) {
            data.append(figure.clone());
        }
        for table in report::all_tables(&data) {
            println!("\n{table}\n");
        }
        println!("{}", data.gauge.text());
        if let Some(out) = self.out.filter(|_| !runs.is_empty()) {
            report::write(&data, &runs, &out)?;
            println!("wrote {}", out.join("benchmarks.md").display());
        }
        if failed.is_empty() {
            Ok(())
        } else {
            Err(format!("failed scenarios: {}", failed.join(", ")).into())
        }
    }
}
