//! Compares a healthy fleet with one in which one or two of five masters fail.
//!
//! The round trip is 1 ms. On loopback, a failed master would make pairs faster, because it no longer
//! competes for the CPU.

use std::time::{Duration, Instant};

use tokio::{runtime::Runtime, time::timeout};

use crate::{
    dataset::{Dataset, Metric, quantile},
    delay::Network,
    locker::{AnyLocker, Kind, TTL},
    measure::{FAILED, P50, P99, Pairs, Worker, micros},
    plan::{Plan, runtime},
    support::Server,
};

pub const NAME: &str = "failing";

pub const P50_OVER_HEALTHY: Metric = Metric::new("p50 relative to healthy", "");
pub const P99_OVER_HEALTHY: Metric = Metric::new("p99 relative to healthy", "");

const KINDS: [Kind; 3] = [Kind::Ours, Kind::Rslock, Kind::Distributed];
const MASTERS: usize = 5;
/// The round-trip time of a slow master, in milliseconds.
const SLOW: u64 = 20;
/// The number of acquire/release pairs to run before switching fleets.
const BURST: usize = 16;

/// A fault and the number of masters that it affects.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Frozen(usize),
    Dead(usize),
    Slow(usize),
}

const FAULTS: [Fault; 4] = [Fault::Frozen(1), Fault::Dead(1), Fault::Dead(2), Fault::Slow(1)];

impl Fault {
    fn setting(self) -> String {
        let of_five = |count| if count == 1 { "one of five" } else { "two of five" };
        match self {
            Self::Frozen(count) => format!("{} frozen", of_five(count)),
            Self::Dead(count) => format!("{} killed", of_five(count)),
            Self::Slow(count) => format!("{} slow", of_five(count)),
        }
    }
}

pub fn run(plan: Plan, data: &mut Dataset) {
    let runtime = runtime();
    let healthy = Network::start(&[1; MASTERS]);
    for fault in plan.settings(&FAULTS) {
        of_fault(plan, data, &runtime, &healthy, *fault);
    }
}

fn of_fault(plan: Plan, data: &mut Dataset, runtime: &Runtime, healthy: &Network, fault: Fault) {
    let mut round_trips = [1; MASTERS];
    if let Fault::Slow(count) = fault {
        round_trips[..count].fill(SLOW);
    }
    let broken = Network::start(&round_trips);
    healthy.calibrate();
    broken.calibrate();

    let mut subjects = runtime.block_on(connect(healthy, &broken));
    match fault {
        Fault::Frozen(count) => broken.fleet.iter().take(count).for_each(Server::freeze),
        Fault::Dead(count) => broken.fleet.iter().take(count).for_each(Server::kill),
        Fault::Slow(_) => {}
    }
    runtime.block_on(async {
        // Let clients detect the failure first, to measure only its steady-state cost.
        for (_, workers) in &mut subjects {
            workers[1].work(1, far(), &mut Pairs::default()).await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    });
    let time = plan.ms(300, 100);
    for _ in 0..3 {
        for (kind, workers) in &mut subjects {
            data.undisturbed(|data| {
                runtime.block_on(alternate(data, &fault.setting(), *kind, workers, time));
            });
        }
    }
    for worker in subjects.into_iter().flat_map(|(_, workers)| workers) {
        // Shutdown would otherwise wait for frozen nodes.
        let ended = async { timeout(Duration::from_millis(100), worker.end()).await };
        drop(runtime.block_on(ended));
    }
}

/// Connects two workers of each kind, one per fleet.
async fn connect(healthy: &Network, broken: &Network) -> Vec<(Kind, [Worker; 2])> {
    let mut subjects = Vec::new();
    for kind in KINDS {
        let worker = async |urls: Vec<String>| {
            let locker = AnyLocker::connect(kind, &urls, TTL).await.expect("connected");
            let mut worker = Worker::new(locker);
            // Open connections and load scripts before injecting the fault.
            worker.work(8, far(), &mut Pairs::default()).await;
            worker
        };
        subjects.push((kind, [worker(healthy.urls()).await, worker(broken.urls()).await]));
    }
    subjects
}

/// Alternates between the fleets for twice the given time, so that background load affects both
/// equally.
async fn alternate(
    data: &mut Dataset,
    setting: &str,
    kind: Kind,
    workers: &mut [Worker],
    time: Duration,
) {
    let mut pairs = [Pairs::default(), Pairs::default()];
    let end = Instant::now() + time * 2;
    while Instant::now() < end {
        for (worker, pairs) in workers.iter_mut().zip(&mut pairs) {
            worker.work(BURST, Instant::now() + time / 4, pairs).await;
        }
    }
    for pairs in &mut pairs {
        pairs.took.sort_unstable();
    }
    let [healthy, broken] = &pairs;
    let at = |pairs: &Pairs, share| quantile(&pairs.took, share).map_or(f64::NAN, micros);
    data.add(NAME, setting, P50, kind, at(broken, 0.5));
    data.add(NAME, setting, P99, kind, at(broken, 0.99));
    data.add(NAME, setting, P50_OVER_HEALTHY, kind, at(broken, 0.5) / at(healthy, 0.5));
    data.add(NAME, setting, P99_OVER_HEALTHY, kind, at(broken, 0.99) / at(healthy, 0.99));
    data.add(NAME, setting, FAILED, kind, broken.failed as f64 / broken.took.len() as f64 * 100.0);
}

fn far() -> Instant {
    Instant::now() + Duration::from_mins(1)
}
