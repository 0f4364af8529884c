//! Measures consecutive acquire/release pairs for a fixed duration.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant},
};

use crate::{
    cpu,
    dataset::{Dataset, Metric, quantile},
    locker::{AnyLocker, Kind},
};

/// The timeout after which a pair counts as failed.
pub const LIMIT: Duration = Duration::from_secs(3);

pub const P50: Metric = Metric::new("p50", "µs");
pub const P99: Metric = Metric::new("p99", "µs");
pub const PAIRS: Metric = Metric::new("pairs/s", "");
pub const CLIENT_CPU: Metric = Metric::new("client CPU per pair", "µs");
pub const SERVER_CPU: Metric = Metric::new("server CPU per pair", "µs");
pub const FAILED: Metric = Metric::new("failed or timed out", "%");

/// One task's measurements.
#[derive(Debug, Default)]
pub struct Pairs {
    pub took: Vec<Duration>,
    pub failed: usize,
}

/// Runs pairs on an uncontended lock.
pub struct Worker {
    locker: AnyLocker,
    name: String,
    generation: usize,
}

impl Worker {
    pub fn new(locker: AnyLocker) -> Self {
        static WORKERS: AtomicUsize = AtomicUsize::new(0);
        let name = format!("orders:{}-{}", std::process::id(), WORKERS.fetch_add(1, Relaxed));
        Self { locker, name, generation: 0 }
    }

    pub async fn end(self) {
        self.locker.shutdown().await;
    }

    /// Runs between one and `count` pairs, stopping once `end` has passed.
    pub async fn work(&mut self, count: usize, end: Instant, pairs: &mut Pairs) {
        for _ in 0..count {
            let started = Instant::now();
            let name = format!("{}-{}", self.name, self.generation);
            let done = tokio::time::timeout(LIMIT, self.locker.pair(&name)).await;
            // For a pair that timed out, this is a lower bound.
            pairs.took.push(started.elapsed());
            let has_failed = !matches!(done, Ok(Ok(())));
            pairs.failed += usize::from(has_failed);
            // After a failure, a leftover key would block the next pair on the same name.
            if has_failed || !self.locker.reuses_names() {
                self.generation += 1;
            }
            if Instant::now() >= end {
                return;
            }
        }
    }
}

/// Summary statistics for one process.
pub struct Seen {
    p50: f64,
    p99: f64,
    rate: f64,
    client_cpu: f64,
    failed: f64,
    good: f64,
}

impl Seen {
    pub fn p50(&self) -> f64 {
        self.p50
    }

    pub fn p99(&self) -> f64 {
        self.p99
    }

    pub fn rate(&self) -> f64 {
        self.rate
    }

    pub fn succeeded(&self) -> f64 {
        self.good
    }

    pub fn line(&self) -> String {
        let Self { p50, p99, rate, client_cpu, failed, good } = self;
        format!("{p50} {p99} {rate} {client_cpu} {failed} {good}")
    }

    pub fn read(line: &str) -> Self {
        let numbers: Vec<f64> = line.split(' ').filter_map(|number| number.parse().ok()).collect();
        let [p50, p99, rate, client_cpu, failed, good] = numbers[..] else {
            panic!("not six numbers: {line}")
        };
        Self { p50, p99, rate, client_cpu, failed, good }
    }

    /// Combines processes that ran at the same time. The quantiles become the means of theirs.
    pub fn combined(all: &[Self]) -> Self {
        let sum = |figure: fn(&Self) -> f64| all.iter().map(figure).sum::<f64>();
        let count = all.len() as f64;
        let good = sum(|seen| seen.good);
        Self {
            p50: sum(|seen| seen.p50) / count,
            p99: sum(|seen| seen.p99) / count,
            rate: sum(|seen| seen.rate),
            client_cpu: sum(|seen| seen.client_cpu * seen.good) / good,
            failed: sum(|seen| seen.failed) / count,
            good,
        }
    }

    /// Records these statistics and the servers' CPU time.
    pub fn note(
        &self,
        data: &mut Dataset,
        scenario: &'static str,
        setting: &str,
        kind: Kind,
        server_cpu: Duration,
    ) {
        let mut add = |metric, sample| data.add(scenario, setting, metric, kind, sample);
        add(P50, self.p50);
        add(P99, self.p99);
        add(PAIRS, self.rate);
        add(CLIENT_CPU, self.client_cpu);
        add(SERVER_CPU, micros(server_cpu) / self.good);
        add(FAILED, self.failed);
    }
}

/// Runs `tasks` tasks for `time`, spread evenly over the clients.
pub async fn pairs(lockers: &[AnyLocker], tasks: usize, time: Duration) -> Seen {
    let client_cpu = cpu::of_self();
    let started = Instant::now();
    let end = started + time;
    let tasks: Vec<_> = (0..tasks)
        .map(|task| {
            let mut worker = Worker::new(lockers[task % lockers.len()].clone());
            tokio::spawn(async move {
                let mut pairs = Pairs::default();
                worker.work(usize::MAX, end, &mut pairs).await;
                pairs
            })
        })
        .collect();
    let mut all = Pairs::default();
    for task in tasks {
        let pairs = task.await.expect("the task should not panic");
        all.took.extend(pairs.took);
        all.failed += pairs.failed;
    }
    let time = started.elapsed();
    let client_cpu = cpu::of_self().saturating_sub(client_cpu);
    all.took.sort_unstable();
    let at = |sorted: &[Duration], share| quantile(sorted, share).map_or(f64::NAN, micros);
    let good = (all.took.len() - all.failed) as f64;
    Seen {
        p50: at(&all.took, 0.5),
        p99: at(&all.took, 0.99),
        rate: good / time.as_secs_f64(),
        client_cpu: micros(client_cpu) / good,
        failed: all.failed as f64 / all.took.len() as f64 * 100.0,
        good,
    }
}

pub fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1_000_000.0
}
