//! Runs the fault search on a store, with clients in this process.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    env, fs,
    path::Path,
    sync::{Arc, atomic::Ordering},
    thread,
    time::Duration,
};

use futures::{FutureExt, future::LocalBoxFuture};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Failure, Suite,
    chaos::{
        self, Coverage, DISRUPTION, Deployment, Effect, Event, Finding, History, InProcess,
        Launcher, Layer, Plan, Profile, STALE_WRITE, Setting, Stage, Summary,
    },
    network::{Connection, Fault, Network},
    random_prefix,
};
use crate::{
    Locker, OwnerId,
    store::{Entry, Store},
};

/// The number of consecutive schedules without enough CPU time after which a search gives up.
const MAX_STARVED: u32 = 3;

const NETWORK_FAULTS: [&str; 6] = [
    "partition",
    "lost replies",
    "slow replies",
    "late writes",
    "duplicated writes",
    "interrupted writes",
];

/// Runs schedules with consecutive seeds until one fails or `duration` has passed. A schedule is
/// one run of a random workload under random faults, whose history is then checked for violations.
///
/// With `CHAOS_ALL_FAULTS`, further schedules follow until the [`Coverage`] is complete.
pub(super) async fn run<S: Store>(
    suite: &Suite<S>,
    duration: Duration,
) -> Result<(), Vec<Failure>> {
    let duration = number("CHAOS_SECONDS")?.map_or(duration, Duration::from_secs);
    let needs_all_faults = number("CHAOS_ALL_FAULTS")?.is_some_and(|number| number != 0);
    let mut only_faults = list("CHAOS_FAULT");
    let mut seed = match number("CHAOS_SEED")?.or(suite.chaos_seed) {
        // The bound keeps `seed += 1` from overflowing.
        Some(seed) => seed % (1 << 62),
        // Start at a random even seed, because those always include the suite's disruption.
        None => u64::try_from(OwnerId::random().bits() >> 100).unwrap() * 2,
    };

    // If tokio's clock is paused, advance it: clients only follow it while it is ahead of real time.
    outrun_system_clock().await;

    let started = Instant::now();
    let mut total = Summary::default();
    let mut coverage = Coverage::default();
    let failures = loop {
        let (summary, failures) = run_seed(suite, seed, &only_faults).await?;
        total.add(&summary);
        if !failures.is_empty() {
            break failures;
        }

        if started.elapsed() >= duration {
            if !needs_all_faults {
                break Vec::new();
            }
            match coverage.next_faults(&total) {
                Ok(Some(faults)) => only_faults = faults,
                Ok(None) => break Vec::new(),
                Err(message) => break vec![Failure { case: "chaos", message }],
            }
        }
        seed += 1;
    };

    println!("chaos up to seed {seed}: {total}\n  not reached: {:?}", total.unreached());
    if failures.is_empty() { Ok(()) } else { Err(failures) }
}

/// Runs and checks the schedule of `seed`. Returns an error if every run is inconclusive.
async fn run_seed<S: Store>(
    suite: &Suite<S>,
    seed: u64,
    only_faults: &[String],
) -> Result<(Summary, Vec<Failure>), Vec<Failure>> {
    if !only_faults.is_empty() {
        println!("chaos: starting {}", variables(seed, only_faults));
    }
    for _ in 0..MAX_STARVED {
        let schedule = Schedule::new(suite, seed, only_faults);
        let history = schedule.run().await.map_err(|failure| vec![failure])?;
        let findings = chaos::check(&history);
        let mut failures = violations(&history, &findings, only_faults);
        failures.extend(save(&history).err());

        // Stalled clients excuse violations, so a pass without enough CPU time proves little.
        let is_inconclusive = failures.is_empty() && chaos::is_starved(&history);
        if !is_inconclusive {
            return Ok((Summary::new(&history, &findings), failures));
        }
    }

    let message = format!("seed {seed} is inconclusive: the clients were starved of CPU");
    Err(vec![Failure { case: "chaos", message }])
}

fn number(variable: &'static str) -> Result<Option<u64>, Vec<Failure>> {
    let Some(text) = env::var_os(variable) else { return Ok(None) };
    let text = text.to_string_lossy();
    let message = format!("{text:?} is not a whole number");
    text.parse().map(Some).map_err(|_| vec![Failure { case: variable, message }])
}

fn list(variable: &str) -> Vec<String> {
    let text = env::var_os(variable).unwrap_or_default();
    text.to_string_lossy().split_terminator(',').map(|item| item.trim().to_owned()).collect()
}

/// Returns the environment variables that select a schedule.
fn variables(seed: u64, only_faults: &[String]) -> String {
    if only_faults.is_empty() {
        format!("CHAOS_SEED={seed}")
    } else {
        format!("CHAOS_SEED={seed} CHAOS_FAULT='{}'", only_faults.join(","))
    }
}

/// A client follows a paused clock only while that is ahead of the system's.
async fn outrun_system_clock() {
    let before = Instant::now();
    thread::sleep(Duration::from_millis(1));
    if before.elapsed().is_zero() {
        sleep(Duration::from_hours(1)).await;
    }
}

/// Returns the first violation of each rule.
fn violations(history: &History, findings: &[Finding], only_faults: &[String]) -> Vec<Failure> {
    let seed = history.plan.seed;
    let variables = variables(seed, only_faults);
    let mut reported_rules = BTreeSet::new();
    let mut failures = Vec::new();

    for finding in findings.iter().filter(|finding| finding.excuse.is_none()) {
        if !reported_rules.insert(finding.rule) {
            continue;
        }
        let message = format!(
            "seed {seed} violates {finding}\n{}To repeat the schedule, run this test with \
             {variables}. Add CHAOS_OUT=<directory> to save its whole history.",
            finding.excerpt(history)
        );
        failures.push(Failure { case: "chaos", message });
    }
    failures
}

fn save(history: &History) -> Result<(), Failure> {
    let Some(directory) = env::var_os("CHAOS_OUT") else { return Ok(()) };
    let mut history = history.clone();
    history.record_commit();
    if let Ok(name) = env::var("CHAOS_NAME") {
        history.profile.name = name;
    }

    // The name is often an address, or a list of them.
    let name = history.profile.name.chars().take(64);
    let name: String = name.map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
    let path = Path::new(&directory).join(format!("{name}-{}.jsonl", history.plan.seed));
    let result =
        fs::create_dir_all(&directory).and_then(|()| fs::write(&path, history.to_json_lines()));
    result.map_err(|error| Failure {
        case: "CHAOS_OUT",
        message: format!("cannot write {}: {error}", path.display()),
    })
}

struct Schedule<'a, S> {
    suite: &'a Suite<S>,
    plan: Plan,
    network: Arc<Network>,
    /// A connection that the network's faults do not affect.
    observer: S,
    /// For each disruption, whether the store's generation changed.
    losses: RefCell<Vec<bool>>,
}

impl<'a, S: Store> Schedule<'a, S> {
    fn new(suite: &'a Suite<S>, seed: u64, only_faults: &[String]) -> Self {
        let ttl = suite.chaos_ttl;
        let prefix = random_prefix();
        let drawn = Plan::draw(seed, &[Setting::Default, Setting::WithoutRenewal]);
        let plan = Plan { ttl, length: ttl * 4, pause: ttl / 10, prefix, ..drawn };
        let mut plan =
            plan.with_ledger(ttl / 100).with_extra_recipe().with_only_faults(only_faults);
        // Without renewal, the lock would pass on even if it was never freed.
        if plan.is_stale_write() {
            plan.setting = Setting::Default;
        }
        // The disruption tests the store most, so every other schedule has it, starting with the first.
        if only_faults.is_empty() && suite.disruption.is_some() && seed.is_multiple_of(2) {
            let other = usize::try_from(seed / 2 % (1 << 30)).unwrap() % NETWORK_FAULTS.len();
            plan.only_faults = vec![DISRUPTION.to_owned(), NETWORK_FAULTS[other].to_owned()];
        }
        let observer = (suite.connect)();
        Self { suite, plan, network: Arc::default(), observer, losses: RefCell::default() }
    }

    async fn run(self) -> Result<History, Failure> {
        // Clients are numbered in the order of their start.
        let client = Cell::new(0);
        let launcher = InProcess::new(|| {
            client.set(client.get() + 1);
            let store = (self.suite.connect)();
            let network = Arc::clone(&self.network);
            Locker::builder().store(Connection::new(store, network, client.get()))
        });
        self.check_fault_names(&launcher)?;

        let mut history = chaos::run(&self, &launcher, &self.plan).await;
        self.observer.close().await;
        self.declare_losses(&mut history);
        Ok(history)
    }

    /// A misspelled name would otherwise pass, as a schedule without faults.
    fn check_fault_names(&self, launcher: &dyn Launcher) -> Result<(), Failure> {
        if self.plan.is_stale_write() {
            return Ok(());
        }
        let known: Vec<_> =
            chaos::faults(self, launcher).into_iter().map(|(name, _)| name).collect();
        for name in &self.plan.only_faults {
            if !known.contains(&name.as_str()) {
                let known = known.join(", ");
                let message =
                    format!("cannot draw {name:?}; choose {STALE_WRITE} alone, or from {known}");
                return Err(Failure { case: "CHAOS_FAULT", message });
            }
        }
        Ok(())
    }

    /// Only a disruption that changed the generation may lose writes, which is unknown at its start.
    fn declare_losses(&self, history: &mut History) {
        let disruptions = history.entries.iter_mut().filter_map(|entry| {
            let Event::FaultBegan { fault, .. } = &mut entry.event else { return None };
            (fault.name == DISRUPTION).then_some(fault)
        });
        for (fault, _) in disruptions.zip(self.losses.take()).filter(|(_, is_loss)| *is_loss) {
            fault.effects.extend([Effect::Quarantine, Effect::LostLocks, Effect::LostRecords]);
        }
    }

    async fn disrupt(&self, stage: &Stage<'_>) {
        let Some(disruption) = &self.suite.disruption else { return };
        let before = self.generation().await;
        let _fault = stage.begin(&[0], &[Effect::Stall]);
        disruption().await;
        let after = self.generation().await;
        self.losses.borrow_mut().push(before.zip(after).is_some_and(|(old, new)| old != new));
    }

    /// Waits until the store accepts a write, and returns its generation.
    async fn generation(&self) -> Option<u64> {
        let read = async || {
            let key = random_prefix();
            let entry = Entry::new(None, Duration::from_mins(1), "");
            self.observer.put(&key, None, &entry).await.ok()?;
            let stored = self.observer.get(&key).await.ok()??;
            self.observer.delete(&key, stored.version).await.ok();
            Some(stored.epoch)
        };

        let deadline = Instant::now() + Duration::from_secs(30);
        while Instant::now() < deadline {
            if let Ok(Some(generation)) = timeout(Duration::from_secs(3), read()).await {
                return Some(generation);
            }
            sleep(Duration::from_millis(100)).await;
        }
        None
    }

    /// Injects the network fault `name` for the stage's duration, for one client or for all.
    /// Records it in the history with its effects, which determine the violations that the checker
    /// excuses.
    async fn disturb_network(&self, name: &str, stage: &Stage<'_>) {
        let dice = stage.dice;
        let delay = self.plan.ttl * dice.pick(&[3, 12, 35, 120]) / 100;
        let (fault, effects) = self.network_fault(name, delay, stage);

        // Without a sole victim, the fault affects all clients.
        let sole_victim = dice.chance(60).then_some(stage.victim);

        // The store counts as node 0. A recorded fault lasts until its guard is dropped.
        let record = |effects: &[Effect]| match sole_victim {
            Some(_) => stage.begin_for_victim(&[0], effects),
            None => stage.begin(&[0], effects),
        };

        let fault_guard = record(effects);
        self.network.fault.send_replace(Some((fault, sole_victim)));
        stage.wait().await;
        self.network.fault.send_replace(None);

        // Delayed replies and writes are still under way, so the recorded fault must outlast them.
        if let Fault::SlowReply(_) = fault {
            sleep(delay).await;
        } else if let Fault::LateWrite(_) | Fault::DuplicatedWrite(_) = fault {
            // New calls work again, so reordering is the only remaining effect.
            drop(fault_guard);
            let _reordering_guard = record(&[Effect::Reordering]);
            sleep(delay).await;
        }
    }

    /// Returns the network fault `name`, and its effects on a client.
    fn network_fault(
        &self,
        name: &str,
        delay: Duration,
        stage: &Stage<'_>,
    ) -> (Fault, &'static [Effect]) {
        use Effect::{Latency, Reordering, Stall};

        match name {
            "partition" => (stage.dice.pick(&[Fault::Partition, Fault::Refusal]), &[Stall]),
            "lost replies" => (Fault::LostReply, &[Stall]),
            "late writes" => (Fault::LateWrite(delay), &[Stall, Reordering]),
            "duplicated writes" => (Fault::DuplicatedWrite(delay), &[Reordering]),
            "interrupted writes" => {
                let limit = stage.dice.any_scale_up_to(Duration::from_millis(50));
                (Fault::InterruptedWrite(limit), &[Stall, Reordering])
            }
            // The remaining name is "slow replies". A short delay still lets renewals succeed, but
            // a longer one can make them time out, and so counts as a stall.
            _ if delay < self.plan.ttl / 5 => (Fault::SlowReply(delay), &[Latency]),
            _ => (Fault::SlowReply(delay), &[Stall]),
        }
    }
}

impl<S: Store> Deployment for Schedule<'_, S> {
    fn profile(&self) -> Profile {
        let profile = Profile::new(&self.observer.profile().name, 1, self.plan.ttl);
        Profile { expiry: self.suite.chaos_takeover.unwrap_or(profile.expiry), ..profile }
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        let disruption = self.suite.disruption.iter().map(|_| (DISRUPTION, Layer::Server));
        disruption.chain(NETWORK_FAULTS.map(|name| (name, Layer::Network))).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        if name == DISRUPTION {
            self.disrupt(stage).boxed_local()
        } else {
            self.disturb_network(name, stage).boxed_local()
        }
    }

    fn requests(&self) -> Option<u64> {
        Some(self.network.calls.load(Ordering::Relaxed))
    }
}
