//! Runs schedules on the selected deployments: two per core at a time.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, RwLock},
    thread,
    time::{Duration, Instant},
};

use quorumlock::conformance::chaos::{
    self, Coverage, History, Plan, STALE_WRITE, Setting, Summary, micros, workload::Role,
};
use tokio::{runtime, time::timeout};

use crate::{
    deployments::Kind,
    processes::Processes,
    report::{Report, Source},
    settings::{LONG_SEARCH, Settings},
    support::Server,
    worker::Nodes,
};

/// Spreads the load of starting the servers.
const STAGGER: Duration = Duration::from_secs(2);
/// Separates the deployments' seeds, so that they run different plans.
const SEEDS_EACH: u64 = 1_000_003;
const SLICE_LENGTH: Duration = Duration::from_secs(25);
/// A search of this length must reach the following counts, and may take twice as long.
const DENSE_SEARCH: Duration = Duration::from_mins(10);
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
const UNREACHED: &str = "  A search proves nothing about states that it does not reach.";

/// Schedules share the machine, unless they were starved of CPU.
static MACHINE: RwLock<()> = RwLock::new(());

pub(crate) fn run(settings: &Settings, report: &Report<'_>) -> Result<(), String> {
    settings.deployments.iter().try_for_each(|kind| check_fault_names(*kind, settings))?;

    // The longest searches start first, so that the others run beside them.
    let mut queue: Vec<_> = settings.deployments.iter().zip(0..).collect();
    queue.sort_by_key(|(kind, _)| Reverse(settings.duration_of(kind.name)));
    let queue = Mutex::new(queue.into_iter());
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
    if settings.faults == [STALE_WRITE] {
        return Ok(());
    }
    let mut remaining = [Setting::Default].into_iter().chain(with_default_ttl(kind.settings));
    let mut known = BTreeSet::new();
    while let Some(name) = settings.faults.iter().find(|name| !known.contains(name.as_str())) {
        let Some(setting) = remaining.next() else {
            let known = Vec::from_iter(known).join(", ");
            return Err(format!(
                "FAULT: {} cannot draw {name:?}; choose {STALE_WRITE} alone, or from {known}",
                kind.name
            ));
        };
        let servers = (kind.start)(&Plan { setting, ..Plan::draw(settings.seed, &[]) });
        let no_bank = String::new();
        let processes = Processes::new(|role| Nodes::Urls(servers.urls(role)), no_bank, None);
        let faults = chaos::faults(&*servers, &processes);
        known.extend(faults.into_iter().map(|(name, _)| name));
    }
    Ok(())
}

fn search(kind: Kind, seed: u64, settings: &Settings, report: &Report<'_>) {
    let mut search = Search { kind, settings, report, seed, total: Summary::default(), panics: 0 };
    search.run_random_schedules();

    let is_long = settings.duration_of(kind.name) >= LONG_SEARCH && settings.faults.is_empty();
    if settings.needs_all_faults || is_long {
        search.run_missing_faults();
    }
}

/// The search of one deployment.
struct Search<'a> {
    kind: Kind,
    settings: &'a Settings,
    report: &'a Report<'a>,
    /// The seed of the next schedule.
    seed: u64,
    /// Covers only the conclusive schedules.
    total: Summary,
    panics: u32,
}

impl Search<'_> {
    fn run_random_schedules(&mut self) {
        let name = self.kind.name;
        let duration = self.settings.duration_of(name);
        let started = Instant::now();
        let missing = loop {
            self.run_next(&self.settings.faults);
            if self.must_stop() {
                return;
            }

            let missing = shortfalls(&self.total, duration, self.settings);
            let limit = if missing.is_empty() { duration } else { duration * 2 };
            if started.elapsed() >= limit {
                break missing;
            }
        };

        if self.total.schedules == 0 {
            let title = format!("{name}: no schedule was conclusive");
            self.report.fail(title, "  Use an idle machine, or fewer deployments.");
        } else if !missing.is_empty() {
            self.report.fail(format!("{name} never reached: {}", missing.join(", ")), UNREACHED);
        }
    }

    fn run_missing_faults(&mut self) {
        let mut coverage = Coverage::default();
        while !self.must_stop() {
            let faults = match coverage.next_faults(&self.total) {
                Ok(Some(faults)) => faults,
                Ok(None) => return,
                Err(error) => {
                    return self.report.fail(format!("{}: {error}", self.kind.name), UNREACHED);
                }
            };

            // Other settings can rule out a fault, or make the schedule much longer.
            while plan(self.kind, self.seed, self.settings).setting != Setting::Default {
                self.seed = self.seed.wrapping_add(1);
            }
            self.run_next(&faults);
        }
    }

    fn must_stop(&self) -> bool {
        let has_failed = self.total.violations > 0 || self.panics > 0;
        let continues = self.settings.writes_results || self.settings.needs_all_faults;
        has_failed && !continues || self.panics == MAX_PANICS
    }

    /// Runs the schedule of the next seed, and adds it to the total if it is conclusive.
    fn run_next(&mut self, only_faults: &[String]) {
        let Self { kind, settings, report, seed, .. } = *self;
        self.seed = seed.wrapping_add(1);

        let name = kind.name;
        let plan = plan(kind, seed, settings).with_only_faults(only_faults);
        let setting = plan.setting;
        let repeat = settings.repeat(name, &plan);
        if only_faults.is_empty() {
            println!("{name}: starting seed {seed} with setting {setting:?}");
        } else {
            let faults = only_faults.join(",");
            println!("{name}: starting seed {seed} with setting {setting:?} and FAULT='{faults}'");
        }

        let schedule = || {
            let attempt = || {
                let history = run_schedule(kind, &plan, settings);
                report.check(&history, Source::Run { repeat: &repeat })
            };
            // A panic poisons the lock, which is still held by the error that it then returns.
            let shared = MACHINE.read();
            let summary = attempt();
            drop(shared);

            summary.or_else(|| {
                let _alone = MACHINE.write();
                (1..MAX_ATTEMPTS).find_map(|_| attempt())
            })
        };
        match catch_unwind(AssertUnwindSafe(schedule)) {
            Ok(Some(summary)) => self.total.add(&summary),
            Ok(None) => {}
            Err(panic) => {
                self.panics += 1;
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
                let details = format!("  {message}\n  repeat: {repeat}");
                report
                    .fail(format!("{name}, seed {seed}, setting {setting:?}: panicked"), &details);
            }
        }
    }
}

/// Returns what the random schedules of a search of this duration have yet to reach.
fn shortfalls(total: &Summary, duration: Duration, settings: &Settings) -> Vec<String> {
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
        missing.extend(total.missing_outcomes().map(str::to_owned));
        if total.time < micros(LONG_SEARCH) {
            missing.push(format!("{LONG_SEARCH:?} of conclusive schedules"));
        }
    }
    missing
}

fn plan(kind: Kind, seed: u64, settings: &Settings) -> Plan {
    if settings.duration.is_some() {
        let drawn = Plan::draw(seed, kind.settings);
        let length = drawn.length.min(MAX_LENGTH);
        let plan = Plan { length, is_dense: true, ..drawn };
        return plan.with_ledger(TRANSFER_PAUSE).with_extra_recipe();
    }

    // Half of the usual rate, because the slice runs in a debug build, beside other checks.
    let drawn = Plan::draw(seed, &with_default_ttl(kind.settings));
    let pause = drawn.pause * 2;
    Plan { length: SLICE_LENGTH, pause, ..drawn }.with_ledger(pause)
}

fn with_default_ttl(settings: &[Setting]) -> Vec<Setting> {
    let keeps_ttl = |setting: &Setting| !matches!(setting, Setting::LongTtl | Setting::ShortTtl);
    settings.iter().copied().filter(keeps_ttl).collect()
}

/// The servers and the clients stop when they are dropped, and therefore also after a panic.
fn run_schedule(kind: Kind, plan: &Plan, settings: &Settings) -> History {
    let servers = (kind.start)(plan);
    let bank = Server::start();
    let nodes_for = |role: &Role| Nodes::Urls(servers.urls(role));
    let processes = Processes::new(nodes_for, bank.url(), settings.released.as_deref());
    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let limit = plan.length * 4 + Duration::from_mins(10);
    let schedule = async { timeout(limit, chaos::run(&*servers, &processes, plan)).await };
    let mut history = runtime.block_on(schedule).expect("a fault must end");
    kind.name.clone_into(&mut history.profile.name);
    history.record_commit();
    history
}
