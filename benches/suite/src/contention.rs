//! Measures hand-off rate and wait times for a contended lock.

use std::{
    hint,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use crate::{
    child::{self, Running},
    dataset::{Dataset, Metric, quantile},
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, in_turn},
    support::{Fleet, Server},
};

pub const NAME: &str = "contention";

pub const ACQUISITIONS: Metric = Metric::new("acquisitions/s", "");
pub const WAIT_P50: Metric = Metric::new("wait p50", "ms");
pub const WAIT_P99: Metric = Metric::new("wait p99", "ms");
pub const WAIT_MAX: Metric = Metric::new("longest wait", "ms");
pub const OVER_FAIR: Metric = Metric::new("wait p99 in rounds", "");
pub const FAIRNESS: Metric = Metric::new("fairness (Jain)", "");
pub const COMMANDS: Metric = Metric::new("commands per node and acquisition", "");

const MASTERS: usize = 5;
pub const HOLD: Duration = Duration::from_millis(1);
/// Pairs of process count and tasks per process.
pub const CELLS: [(usize, usize); 3] = [(10, 1), (50, 1), (1, 1_000)];
/// `distributed-lock-redis` has no built-in waiting, and no client gets its lock after a split
/// vote.
const KINDS: &[Kind] = &[Kind::Ours, Kind::Rslock];

pub fn setting(processes: usize, tasks: usize) -> String {
    match (processes, tasks) {
        (1, tasks) => format!("1 process of {tasks} tasks"),
        (processes, 1) => format!("{processes} processes"),
        (processes, tasks) => format!("{processes} processes of {tasks} tasks"),
    }
}

pub fn run(plan: Plan, data: &mut Dataset) {
    let fleet = Fleet::start(MASTERS);
    for (processes, tasks) in plan.settings(&CELLS).iter().copied() {
        for repetition in 0..plan.pick(3, 1) {
            for kind in in_turn(KINDS, repetition) {
                let contest = Contest::new(plan, kind, processes, tasks);
                contest.measure(data, (NAME, &setting(processes, tasks)), &fleet, &fleet.urls());
            }
        }
    }
}

/// Processes whose tasks contend for one lock.
pub struct Contest {
    kind: Kind,
    processes: usize,
    tasks: usize,
    /// Unmeasured time in which every contender connects and acquires the lock once.
    warm_up: Duration,
    time: Duration,
}

impl Contest {
    pub fn new(plan: Plan, kind: Kind, processes: usize, tasks: usize) -> Self {
        // All contenders start at once, so the warm-up must outlast one full round.
        let one_round = Duration::from_millis(2 * (processes * tasks) as u64);
        let (warm_up, time) = (plan.ms(500, 200).max(one_round), plan.ms(1_500, 700));
        Self { kind, processes, tasks, warm_up, time }
    }

    /// Records one repetition in `row`, which is a scenario and a setting.
    pub fn measure(
        &self,
        data: &mut Dataset,
        row: (&'static str, &str),
        fleet: &Fleet,
        urls: &[String],
    ) {
        static CONTESTS: AtomicUsize = AtomicUsize::new(0);
        data.undisturbed(|data| {
            // A previous contest may have left its lock held.
            let resource = format!("contended-{}", CONTESTS.fetch_add(1, Relaxed));
            self.hold(data, row, fleet, &urls.join(","), &resource);
        });
    }

    fn hold(
        &self,
        data: &mut Dataset,
        (scenario, setting): (&'static str, &str),
        fleet: &Fleet,
        urls: &str,
        resource: &str,
    ) {
        let Self { kind, processes, tasks, warm_up, time } = self;
        let start = |_| {
            Running::start(&[
                "contend",
                kind.name(),
                urls,
                resource,
                &tasks.to_string(),
                &warm_up.as_millis().to_string(),
                &time.as_millis().to_string(),
            ])
        };
        let mut children: Vec<_> = (0..*processes).map(start).collect();
        children.iter_mut().for_each(Running::ready);
        children.iter_mut().for_each(Running::go);
        thread::sleep(*warm_up);
        let before = commands(fleet, *kind);
        let contenders: Vec<Waits> =
            children.into_iter().flat_map(Running::rest).map(|line| Waits::read(&line)).collect();
        let used = commands(fleet, *kind) - before;

        let mut add = |metric, sample| data.add(scenario, setting, metric, *kind, sample);
        let got: Vec<f64> = contenders.iter().map(|waits| waits.got.len() as f64).collect();
        let handoffs: f64 = got.iter().sum();
        // Waits cut short by the end of the run are included as lower bounds.
        let mut waits: Vec<u64> = contenders.iter().flat_map(Waits::all).collect();
        waits.sort_unstable();
        let ms = |share| quantile(&waits, share).map_or(f64::NAN, |us| us as f64 / 1_000.0);
        let fair = got.len() as f64 * time.as_secs_f64() * 1_000.0 / handoffs;
        add(ACQUISITIONS, handoffs / time.as_secs_f64());
        add(WAIT_P50, ms(0.5));
        add(WAIT_P99, ms(0.99));
        add(WAIT_MAX, ms(1.0));
        if handoffs > 0.0 {
            add(COMMANDS, used as f64 / fleet.len() as f64 / handoffs);
        }
        // Fairness metrics are only meaningful if every contender had time for two turns.
        if fair * 2.0 < time.as_secs_f64() * 1_000.0 {
            let squares: f64 = got.iter().map(|got| got * got).sum();
            add(OVER_FAIR, ms(0.99) / fair);
            add(FAIRNESS, handoffs * handoffs / (got.len() as f64 * squares));
        }
    }
}

/// Returns the number of commands sent by clients of this kind, excluding calls within scripts.
fn commands(fleet: &Fleet, kind: Kind) -> u64 {
    let calls =
        |server: &Server| kind.commands().iter().map(|name| server.calls(name)).sum::<u64>();
    fleet.iter().map(calls).sum()
}

/// One contender's wait times in microseconds.
struct Waits {
    got: Vec<u64>,
    /// The wait that the end of the run cut short.
    cut: Option<u64>,
}

impl Waits {
    fn all(&self) -> impl Iterator<Item = u64> {
        self.got.iter().copied().chain(self.cut)
    }

    fn line(&self) -> String {
        let got: Vec<String> = self.got.iter().map(u64::to_string).collect();
        format!("{};{}", got.join(","), self.cut.map_or(String::new(), |cut| cut.to_string()))
    }

    fn read(line: &str) -> Self {
        let (got, cut) = line.split_once(';').expect("a line of waits");
        Self {
            got: got.split(',').filter_map(|us| us.parse().ok()).collect(),
            cut: cut.parse().ok(),
        }
    }
}

/// Child entry point: each task repeatedly acquires the lock until the deadline.
pub fn contend(arguments: &[&str]) {
    let [kind, urls, resource, rest @ ..] = arguments else { panic!("{arguments:?}") };
    let numbers: Vec<u64> = rest.iter().map(|text| text.parse().expect("a number")).collect();
    let [tasks, warm_up, time] = numbers[..] else { panic!("{arguments:?}") };
    let kind = Kind::named(kind).expect("a kind");
    let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
    let [warm_up, time] = [warm_up, time].map(Duration::from_millis);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let first = AnyLocker::connect(kind, &urls, TTL).await.expect("connected");
        let mut lockers = Vec::new();
        for _ in 0..tasks {
            lockers.push(first.contender().await.expect("a contender"));
        }
        child::ready();
        let begin = Instant::now() + warm_up;
        let tasks: Vec<_> = lockers
            .into_iter()
            .map(|locker| tokio::spawn(want(locker, (*resource).to_owned(), begin, begin + time)))
            .collect();
        for task in tasks {
            println!("{}", task.await.expect("the task should not panic").line());
        }
        drop(tokio::time::timeout(Duration::from_secs(1), first.shutdown()).await);
    });
}

/// Returns the hand-offs per second among `tasks` tasks in this process.
#[cfg(feature = "etcd")]
pub async fn handovers(locker: &AnyLocker, resource: &str, tasks: usize, time: Duration) -> f64 {
    let begin = Instant::now() + time / 4;
    let mut wanting = Vec::new();
    for _ in 0..tasks {
        let locker = locker.contender().await.expect("a contender");
        wanting.push(tokio::spawn(want(locker, resource.to_owned(), begin, begin + time)));
    }
    let mut got = 0;
    for task in wanting {
        got += task.await.expect("the task should not panic").got.len();
    }
    got as f64 / time.as_secs_f64()
}

async fn want(locker: AnyLocker, resource: String, begin: Instant, end: Instant) -> Waits {
    let mut waits = Waits { got: Vec::new(), cut: None };
    while Instant::now() < end {
        let started = Instant::now();
        let waited = tokio::time::timeout_at(end.into(), async {
            loop {
                if let Ok(held) = locker.acquire(&resource).await {
                    return held;
                }
                tokio::task::yield_now().await;
            }
        });
        let waited = waited.await;
        let acquired = Instant::now();
        let took = (acquired - started).as_micros() as u64;
        let Ok(held) = waited else {
            waits.cut = Some(took);
            return waits;
        };
        if acquired >= begin {
            waits.got.push(took);
        }
        // Spin for accuracy. A runtime timer can overshoot by 100% and a thread sleep by 10%, and
        // waking up adds a few percent.
        let spin = move |until| {
            while acquired.elapsed() < until {
                hint::spin_loop();
            }
        };
        let work = move || {
            thread::sleep(HOLD.mul_f64(0.8).saturating_sub(acquired.elapsed()));
            spin(HOLD.mul_f64(0.96));
        };
        tokio::task::spawn_blocking(work).await.expect("held");
        spin(HOLD);
        locker.release(held).await.ok();
    }
    waits
}
