//! Runs one schedule: starts the clients, injects faults, and waits for the recovery.

use std::{future::pending, time::Duration};

use futures::{
    FutureExt,
    future::{join, join_all},
};
use tokio::{
    task::LocalSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    check::recovery_limit,
    clients::Clients,
    deployment::{Deployment, Layer},
    fault::Effect,
    history::{Event, History, Profile},
    launcher::Launcher,
    plan::Plan,
    stage::Stage,
    stale_write,
    workload::{Command, Dice},
};

const PAUSE: &str = "client pause";
const KILL: &str = "client kill";
const RESTART: &str = "client restart";
const FREE: &str = "free";

/// How many clients a [dense](Plan::is_dense) schedule kills.
const EXTRA_CLIENT_KILLS: u32 = 3;
/// The checker only reports failures that last for several seconds without an excuse.
const DETECTION_TIME: Duration = Duration::from_secs(5);

/// The pause between two faults of a sequence.
struct Rests {
    /// The fixed part, which does not count towards the length of the plan.
    recovery: Duration,
    /// The choices for the remainder.
    ttl_percent: &'static [u32],
}

/// Returns the faults of the deployment and of its clients.
pub fn faults(deployment: &dyn Deployment, launcher: &dyn Launcher) -> Vec<(&'static str, Layer)> {
    let mut faults = deployment.faults();
    faults.extend([RESTART, FREE].map(|name| (name, Layer::Client)));
    if launcher.has_processes() {
        faults.extend([PAUSE, KILL].map(|name| (name, Layer::Client)));
    }
    faults
}

/// Runs a schedule, and returns its history.
pub async fn run(deployment: &dyn Deployment, launcher: &dyn Launcher, plan: &Plan) -> History {
    let mut faults = faults(deployment, launcher);
    let declared_faults = faults.iter().map(|(name, _)| (*name).to_owned()).collect();
    let only = &plan.only_faults;
    faults.retain(|(name, _)| only.is_empty() || only.iter().any(|only| only == name));

    let profile = deployment.profile();
    let history = drive(launcher, plan, profile.clone(), async |clients| {
        let inject = async {
            if plan.is_stale_write() {
                stale_write::run(deployment, clients, plan).await;
            } else {
                Nemesis { deployment, clients, plan, nodes: profile.nodes }.run(&faults).await;
            }
        };
        tokio::select! {
            biased;
            () = inject.boxed_local() => {}
            () = count_requests(deployment, clients) => {}
        }
        clients.heal(recovery_limit(&profile, plan)).await;
        clients.stop_calls().await;
        clients.clean_up().await;
    });
    History { declared_faults, ..history.await }
}

/// Runs a schedule whose faults `script` chooses. The duration of its stage is the plan's length.
pub async fn run_script(
    profile: Profile,
    launcher: &dyn Launcher,
    plan: &Plan,
    script: impl AsyncFnOnce(&Stage<'_>),
) -> History {
    let nodes = profile.nodes;
    let limit = recovery_limit(&profile, plan);
    drive(launcher, plan, profile, async |clients| {
        clients.wait_for_first_locks().await;

        let dice = &Dice::new(!plan.seed);
        script(&Stage { name: "script", clients, nodes, dice, duration: plan.length, victim: 0 })
            .await;

        clients.heal(limit).await;
        clients.stop_calls().await;
        clients.clean_up().await;
    })
    .await
}

/// Runs the workload until `stop` resolves, under faults that another party causes.
///
/// The caller adds the faults that it has observed to the history. It also cleans up, because a
/// listing would scan the whole database.
pub async fn run_until(
    profile: Profile,
    launcher: &dyn Launcher,
    plan: &Plan,
    stop: impl Future<Output = ()>,
) -> History {
    drive(launcher, plan, profile, async |clients| {
        stop.await;
        clients.stop_calls().await;
    })
    .await
}

async fn drive(
    launcher: &dyn Launcher,
    plan: &Plan,
    profile: Profile,
    faults: impl AsyncFnOnce(&Clients<'_>),
) -> History {
    let (clients, entries) = Clients::new(launcher, plan);
    let steps = async {
        clients.start_all();
        faults(&clients).await;
        clients.stop_all().await;
        clients.audit().await;
    };
    let entries = LocalSet::new().run_until(clients.record_during(entries, steps)).await;
    History::new(plan.clone(), profile, entries)
}

async fn count_requests(deployment: &dyn Deployment, clients: &Clients<'_>) {
    while let Some(count) = deployment.requests() {
        clients.append(Event::Requests(count));
        sleep(Duration::from_secs(2)).await;
    }
    pending::<()>().await;
}

struct Nemesis<'a> {
    deployment: &'a dyn Deployment,
    clients: &'a Clients<'a>,
    plan: &'a Plan,
    nodes: usize,
}

impl Nemesis<'_> {
    /// Injects faults for the length of the plan, once every client has acquired a lock.
    async fn run(&self, faults: &[(&'static str, Layer)]) {
        self.clients.wait_for_first_locks().await;
        let kills_clients = self.plan.is_dense && faults.contains(&(KILL, Layer::Client));
        let kills = if kills_clients { EXTRA_CLIENT_KILLS } else { 0 };
        join(self.inject_random(faults), self.kill_clients(kills)).await;
    }

    /// Kills `count` clients at random times that are spread over the schedule, even during a fault.
    async fn kill_clients(&self, count: u32) {
        let dice = &Dice::new(self.plan.seed.rotate_left(16));
        let started = Instant::now();
        for index in 0..count {
            let share = self.plan.length / count;
            sleep_until(started + share * index + dice.up_to(share)).await;

            // Some faults stop all clients.
            let victim = self.clients.victim(dice);
            if self.clients.process(victim).is_some() {
                let Self { clients, nodes, .. } = *self;
                let duration = Duration::ZERO;
                self.inject(&Stage { name: KILL, clients, nodes, dice, duration, victim }).await;
            }
        }
    }

    /// Injects a random subset of `faults`.
    ///
    /// Half of the seeds inject one fault at a time with long rests, so that the checker can excuse
    /// few violations. The others inject server, network and client faults concurrently.
    async fn inject_random(&self, faults: &[(&'static str, Layer)]) {
        // The seed is inverted so that these draws differ from those that chose the plan.
        let dice = Dice::new(!self.plan.seed);
        let enabled_percent = dice.pick(&[5, 15, 40]);

        // The guaranteed faults depend on the seed. They are always enabled, and are injected first.
        let mut guaranteed = guaranteed_faults(faults, self.plan.seed);
        if self.plan.is_dense && dice.chance(50) {
            guaranteed.extend(any_crash(faults, &dice));
            guaranteed.rotate_right(1);
        }
        let mut enabled = faults.to_vec();
        enabled.retain(|(name, _)| dice.chance(enabled_percent) || guaranteed.contains(name));

        let is_one_at_a_time = dice.chance(50);
        if is_one_at_a_time {
            let names = enabled.iter().map(|(name, _)| *name).collect();
            let rests = Rests { recovery: self.recovery(), ttl_percent: &[30, 120, 160] };
            self.inject_in_sequence(names, &guaranteed, dice.fork(), rests).await;
            return;
        }

        let runs = [Layer::Server, Layer::Network, Layer::Client].map(|layer| {
            let of_layer = enabled.iter().filter(|(_, other)| *other == layer);
            let names = of_layer.map(|(name, _)| *name).collect();
            let rests = Rests { recovery: Duration::ZERO, ttl_percent: &[0, 10, 50, 120] };
            self.inject_in_sequence(names, &guaranteed, dice.fork(), rests)
        });
        join_all(runs).await;
    }

    /// Returns a time that outlasts the excuse for a crash, if the schedule is dense. Overlapping
    /// excuses would hide a client that only recovers through the next fault.
    fn recovery(&self) -> Duration {
        let Profile { reconnection, quarantine, .. } = self.deployment.profile();
        if self.plan.is_dense { reconnection + quarantine + DETECTION_TIME } else { Duration::ZERO }
    }

    /// Injects random faults out of `names`, one at a time, starting with those also in `first`.
    async fn inject_in_sequence(&self, names: Vec<&str>, first: &[&str], dice: Dice, rests: Rests) {
        let ttl = self.plan.ttl;
        let mut end = Instant::now() + self.plan.length;
        let mut first = first.iter().copied().filter(|name| names.contains(name));
        let mut rest = ttl / 10 + dice.up_to(ttl / 2);

        while !names.is_empty() && Instant::now() + rest < end {
            sleep(rest).await;

            // A `Stage` describes one injection: the fault, its duration and the client to target.
            let duration_percent = dice.pick(&[1, 5, 10, 20, 30, 35, 40, 80, 120, 160, 220, 500]);
            let stage = Stage {
                name: first.next().unwrap_or_else(|| dice.pick(&names)),
                clients: self.clients,
                nodes: self.nodes,
                dice: &dice,
                duration: (ttl * duration_percent / 100).min(self.plan.length),
                victim: self.clients.victim(&dice),
            };
            self.inject(&stage).await;

            rest = rests.recovery + ttl * dice.pick(rests.ttl_percent) / 100 + dice.up_to(ttl / 10);
            end += rests.recovery;
        }
    }

    /// Injects the fault that `stage` names. Faults of a client are handled here, and all others by
    /// the deployment. `begin` and `begin_for_victim` only record a fault in the history, with its
    /// nodes and effects. The recorded fault lasts until the guard that they return is dropped.
    async fn inject(&self, stage: &Stage<'_>) {
        let clients = self.clients;
        let victim = stage.victim;
        let no_nodes = &[];

        match stage.name {
            PAUSE => {
                let wait = async {
                    // If the paused client holds a file lock, it stalls all other clients too.
                    let is_blocked = self.deployment.is_blocked().await;
                    let _all =
                        is_blocked.then(|| stage.begin(&stage.all_nodes(), &[Effect::Stall]));
                    stage.wait().await;
                };
                stage.pause_victim(wait).await;
            }
            KILL => {
                let _fault = stage.begin_for_victim(no_nodes, &[Effect::Killed]);
                clients.kill_and_replace(victim);
            }
            RESTART => {
                let no_effects = &[];
                let _fault = stage.begin_for_victim(no_nodes, no_effects);
                clients.stop_and_replace(victim).await;
            }
            // The client releases a lock by force. It records this fault itself, because the
            // command runs asynchronously.
            FREE => clients.send(victim, Command::Free),
            name => self.deployment.inject(name, stage).await,
        }
    }
}

/// Returns the two faults that a schedule always enables, and injects first. Each seed takes the
/// next two in the list, so that consecutive seeds soon cover all faults.
fn guaranteed_faults(faults: &[(&'static str, Layer)], seed: u64) -> Vec<&'static str> {
    // The modulus keeps the offset within a 32-bit `usize`.
    let offset = usize::try_from(seed % (1 << 30)).unwrap() * 2;
    let rotated = faults.iter().cycle().skip(offset % faults.len().max(1));
    rotated.take(2).map(|(name, _)| *name).collect()
}

/// Draws a fault that kills a server, if the deployment has one.
fn any_crash(faults: &[(&'static str, Layer)], dice: &Dice) -> Option<&'static str> {
    let names = faults.iter().map(|(name, _)| *name);
    let crashes: Vec<_> = names.filter(|name| name.ends_with("crash")).collect();
    (!crashes.is_empty()).then(|| dice.pick(&crashes))
}
