//! Runs schedules on the selected deployments: two per core at a time.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use quorumlock::conformance::chaos::{self, History, Plan, Setting, Summary, workload::Role};
use tokio::{runtime, time::timeout};

use crate::{
    deployments::Kind,
    processes::Processes,
    report::{Report, Source},
    settings::Settings,
    support::Server,
    worker::Nodes,
};

/// Spreads the load of starting the servers.
const STAGGER: Duration = Duration::from_secs(2);
/// Separates the deployments' seeds, so that they run different plans.
const SEEDS_EACH: u64 = 1_000_003;
const SLICE_LENGTH: Duration = Duration::from_secs(25);
/// A search of this length must reach every fault and outcome, and may take twice as long to do so.
const LONG_SEARCH: Duration = Duration::from_secs(30 * 60);
/// A search of this length must reach the following counts, and may also take twice as long.
const DENSE_SEARCH: Duration = Duration::from_secs(10 * 60);
const MIN_CONTENDED_GRANTS: u64 = 5_000;
const MIN_KILLS: u64 = 15;
/// A ledger without transfers would pass its audit.
const MIN_TRANSFERS: usize = 1_000;
/// The ledger's pace outside the slice, which keeps its lock contended.
const TRANSFER_PAUSE: Duration = Duration::from_millis(10);
/// Keeps a schedule with a long TTL from taking up most of a search.
const MAX_LENGTH: Duration = Duration::from_secs(90);
/// Ends even a search that continues after failures, because its servers may never start.
const MAX_PANICS: u32 = 3;
/// How often a schedule runs while its clients are starved of CPU.
const MAX_ATTEMPTS: u32 = 3;

pub(crate) fn run(settings: &Settings, report: &Report<'_>) -> Result<(), String> {
    settings.deployments.iter().try_for_each(|kind| check_fault_names(*kind, settings))?;
    let queue = Mutex::new(settings.deployments.iter().zip(0..));
    let next = || queue.lock().unwrap().next();
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let threads = settings.deployments.len().min(cores * 2);
    thread::scope(|scope| {
        for thread in 0..threads {
            scope.spawn(move || {
                thread::sleep(STAGGER * thread.try_into().unwrap());
                while let Some((kind, index)) = next() {
                    search(*kind, settings.seed.wrapping_add(SEEDS_EACH * index), settings, report);
                }
            });
        }
    });
    Ok(())
}

/// Only running servers list their faults, and the list can depend on the setting.
fn check_fault_names(kind: Kind, settings: &Settings) -> Result<(), String> {
    let mut remaining = [Setting::Default].into_iter().chain(with_default_ttl(kind.settings));
    let mut known = BTreeSet::new();
    while let Some(name) = settings.faults.iter().find(|name| !known.contains(name.as_str())) {
        let Some(setting) = remaining.next() else {
            let known = Vec::from_iter(known).join(", ");
            return Err(format!("FAULT: {} has no {name:?}; choose from {known}", kind.name));
        };
        let servers = (kind.start)(&Plan { setting, ..Plan::draw(settings.seed, &[]) });
        let no_bank = String::new();
        let processes = Processes::new(|role| Nodes::Urls(servers.urls(role)), no_bank, None);
        let faults = chaos::faults(&*servers, &processes);
        known.extend(faults.into_iter().map(|(name, _)| name));
    }
    Ok(())
}

fn search(kind: Kind, mut seed: u64, settings: &Settings, report: &Report<'_>) {
    let (name, duration) = (kind.name, settings.duration.unwrap_or_default());
    let (started, mut total, mut panics) = (Instant::now(), Summary::default(), 0);
    loop {
        let (plan, repeat) = (plan(kind, seed, settings), settings.repeat(name, seed));
        println!("{name}: starting seed {seed} with setting {:?}", plan.setting);
        let schedule = || {
            (0..MAX_ATTEMPTS).find_map(|_| {
                let (history, faults) = run_schedule(kind, &plan, settings);
                report.check(&history, &faults, Source::Run { repeat: &repeat })
            })
        };
        match catch_unwind(AssertUnwindSafe(schedule)) {
            Ok(Some(summary)) => total.add(&summary),
            Ok(None) if total.schedules > 0 || started.elapsed() < duration => {}
            Ok(None) => {
                let title = format!("{name}, seed {seed}: inconclusive {MAX_ATTEMPTS} times");
                return report.fail(title, "  Use an idle machine, or fewer deployments.");
            }
            Err(panic) => {
                panics += 1;
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
                let setting = plan.setting;
                let details = format!("  {message}\n  repeat: {repeat}");
                report
                    .fail(format!("{name}, seed {seed}, setting {setting:?}: panicked"), &details);
            }
        }
        let has_failed = total.violations > 0 || panics > 0;
        if has_failed && !settings.writes_results || panics == MAX_PANICS {
            return;
        }
        let is_incomplete = !shortfalls(&total, settings).is_empty();
        if started.elapsed() >= if is_incomplete { duration * 2 } else { duration } {
            break;
        }
        seed = seed.wrapping_add(1);
    }
    let shortfalls = shortfalls(&total, settings);
    if !shortfalls.is_empty() {
        let details = "  A search proves nothing about states that it does not reach.";
        report.fail(format!("{name} never reached: {}", shortfalls.join(", ")), details);
    }
}

/// Returns what a search of the configured length has yet to reach.
fn shortfalls(total: &Summary, settings: &Settings) -> Vec<String> {
    let duration = settings.duration.unwrap_or_default();
    let mut missing = Vec::new();
    // `FAULT` may exclude the kills, and the faults that some outcomes need.
    if duration < DENSE_SEARCH || !settings.faults.is_empty() {
        return missing;
    }

    if total.contended_grants < MIN_CONTENDED_GRANTS {
        missing.push(format!("{MIN_CONTENDED_GRANTS} contended grants"));
    }
    if total.kills < MIN_KILLS {
        missing.push(format!("{MIN_KILLS} kills"));
    }
    if total.transfers < MIN_TRANSFERS {
        missing.push(format!("{MIN_TRANSFERS} audited transfers"));
    }
    if duration >= LONG_SEARCH {
        missing.extend(total.unreached().into_iter().map(str::to_owned));
    }
    missing
}

fn plan(kind: Kind, seed: u64, settings: &Settings) -> Plan {
    let only_faults = settings.faults.clone();
    if settings.duration.is_some() {
        let drawn = Plan::draw(seed, kind.settings);
        let length = drawn.length.min(MAX_LENGTH);
        let plan = Plan { only_faults, length, is_dense: true, ..drawn };
        return plan.with_ledger(TRANSFER_PAUSE).with_extra_recipe();
    }

    // Half of the usual rate, because the slice runs in a debug build, beside other checks.
    let drawn = Plan::draw(seed, &with_default_ttl(kind.settings));
    let pause = drawn.pause * 2;
    Plan { only_faults, length: SLICE_LENGTH, pause, ..drawn }.with_ledger(pause)
}

fn with_default_ttl(settings: &[Setting]) -> Vec<Setting> {
    let keeps_ttl = |setting: &Setting| !matches!(setting, Setting::LongTtl | Setting::ShortTtl);
    settings.iter().copied().filter(keeps_ttl).collect()
}

/// The servers and the clients stop when they are dropped, and therefore also after a panic.
fn run_schedule(kind: Kind, plan: &Plan, settings: &Settings) -> (History, Vec<&'static str>) {
    let servers = (kind.start)(plan);
    let bank = Server::start();
    let nodes_for = |role: &Role| Nodes::Urls(servers.urls(role));
    let processes = Processes::new(nodes_for, bank.url(), settings.released.as_deref());
    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let limit = plan.length * 4 + Duration::from_secs(600);
    let schedule = async { timeout(limit, chaos::run(&*servers, &processes, plan)).await };
    let (mut history, faults) = runtime.block_on(schedule).expect("a fault must end");
    kind.name.clone_into(&mut history.profile.name);
    history.record_commit();
    (history, faults)
}
