//! Runs schedules on all selected deployments at once, and reports the results.

use std::{fs, path::Path, process::ExitCode, thread, time::Instant};

use quorumlock::conformance::chaos::{self, Plan, Summary};

use crate::{
    deployments::{self, Kind},
    processes::Processes,
    settings::Settings,
};

pub(crate) fn main(settings: &Settings) -> ExitCode {
    let mut kinds = deployments::all();
    kinds.retain(|kind| {
        settings.deployments.as_ref().is_none_or(|names| names.iter().any(|name| name == kind.name))
    });
    let passed = thread::scope(|scope| {
        let threads: Vec<_> =
            kinds.iter().map(|kind| scope.spawn(|| search(*kind, settings))).collect();
        threads.into_iter().filter(|_| true).map(|t| t.join().unwrap_or(false)).collect::<Vec<_>>()
    });
    if passed.contains(&false) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn search(kind: Kind, settings: &Settings) -> bool {
    let (started, mut total) = (Instant::now(), Summary::default());
    for seed in settings.seed.. {
        let mut plan = Plan::draw(seed, kind.settings);
        plan.only_faults.clone_from(&settings.faults);
        let servers = (kind.start)(&plan);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (history, faults) =
            runtime.block_on(chaos::run(&*servers, &Processes::new(&*servers), &plan));
        let findings = chaos::check(&history);
        let path =
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{}-{seed}.jsonl", kind.name));
        fs::write(&path, history.to_json_lines()).unwrap();
        for finding in findings.iter().filter(|finding| finding.excuse.is_none()) {
            println!(
                "{} seed {seed} {:?}: {finding} ({})",
                kind.name,
                plan.setting,
                path.display()
            );
        }
        total.add(&Summary::new(&history, &faults, &findings));
        if started.elapsed() >= settings.duration {
            break;
        }
    }
    println!("{}: {total}", kind.name);
    total.violations == 0
}
