//! The child process that runs a fixed number of pairs, each with a new name.

use std::{
    hint::black_box,
    sync::Arc,
    time::{Duration, Instant},
};

use quorumlock::{FencedGuard, RunError};
use tokio::task::yield_now;

use super::lockstep::Lockstep;
use crate::{
    child,
    error::Failure,
    locker::{self, AnyLocker, Kind, TTL},
    plan::on_new_thread,
};

/// The child mode that selects [`run`].
pub const MODE: &str = "count";
/// Matches [`count_boundary`].
pub const BOUNDARY: &str = "*::count_boundary";

/// Returns enough pairs to average out the cycles of Lua's garbage collector.
pub fn pairs_per_task(tasks: usize) -> usize {
    if tasks == 1 { 1_000 } else { 3_200 / tasks }
}

/// The child's output.
pub struct Outcome {
    /// The duration of the slowest pair.
    pub slowest: Duration,
    /// The number of acquisitions that took a second round, which only a quorum has.
    pub raised: usize,
}

impl Outcome {
    /// Prints the outcome and waits to be killed. Disconnecting would add to the server's count.
    pub fn report(&self) {
        println!("{} {}", self.slowest.as_millis(), self.raised);
        child::ready();
    }

    pub fn parse(line: &str) -> Self {
        let (slowest, raised) = line.split_once(' ').expect("two numbers");
        Self {
            slowest: Duration::from_millis(slowest.parse().expect("milliseconds")),
            raised: raised.parse().expect("a number"),
        }
    }
}

/// Child entry point. The optional last argument is the process ID of a server to pause.
pub fn run(arguments: &[&str]) {
    let [kind, tasks, url, server @ ..] = arguments else { panic!("{arguments:?}") };
    let kind = Kind::named(kind).expect("a kind");
    let tasks = tasks.parse().expect("a number");
    let lockstep = Lockstep::new(server.first().map(|pid| pid.parse().expect("a process ID")));
    lockstep.runtime().block_on(async {
        let locker = connect(kind, url, &lockstep).await.expect("connected");
        let warm_up = names("warmup", tasks, pairs_per_task(tasks) / 5);
        let counted = names("orders", tasks, pairs_per_task(tasks));
        pairs(vec![locker.clone()], warm_up).await;
        child::ready();
        count_boundary();
        let outcome = pairs(vec![locker.clone()], counted).await;
        count_boundary();
        outcome.report();
    });
}

async fn connect(kind: Kind, url: &str, lockstep: &Arc<Lockstep>) -> Result<AnyLocker, Failure> {
    let urls = [url.to_owned()];
    if kind != Kind::Ours {
        return AnyLocker::connect(kind, &urls, TTL).await;
    }
    // The library's own I/O thread has the same kind of runtime, but cannot take turns.
    let io_thread = on_new_thread(lockstep.runtime());
    Ok(AnyLocker::Ours(locker::builder(&urls, TTL).runtime(io_thread).connect().await?))
}

/// Returns the lock names of each task. They are leaked, so that freeing them is not counted.
pub fn names(prefix: &str, tasks: usize, pairs: usize) -> Vec<&'static [String]> {
    let of_task = |task| (0..pairs).map(move |pair| format!("{prefix}:{task:02}-{pair:04}"));
    (0..tasks).map(|task| &*of_task(task).collect::<Vec<_>>().leak()).collect()
}

/// Runs a task for each list of names, spread evenly over the clients.
pub async fn pairs(lockers: Vec<AnyLocker>, names: Vec<&'static [String]>) -> Outcome {
    let mut tasks = Vec::new();
    for (names, locker) in names.into_iter().zip(lockers.iter().cycle()) {
        tasks.push(tokio::spawn(pairs_of_task(locker.clone(), names)));
    }

    let mut slowest = Duration::ZERO;
    for task in tasks {
        slowest = slowest.max(task.await.expect("the task should not panic"));
    }
    Outcome { slowest, raised: 0 }
}

/// Returns the duration of the slowest pair.
async fn pairs_of_task(locker: AnyLocker, names: &[String]) -> Duration {
    let mut slowest = Duration::ZERO;
    let mut started = Instant::now();
    for name in names {
        pair(&locker, name).await.expect("a free lock");
        let now = Instant::now();
        slowest = slowest.max(now - started);
        started = now;
    }
    slowest
}

async fn pair(locker: &AnyLocker, name: &str) -> Result<(), Failure> {
    if let AnyLocker::Ours(locker) = locker {
        let work = async |_: &FencedGuard| {
            yield_now().await;
            Ok::<_, RunError>(())
        };
        return Ok(locker.run(name, work).await?);
    }
    locker.pair(name).await?;
    Ok(())
}

/// Starts or ends the count. The body keeps the compiler from removing or merging the function.
#[inline(never)]
pub fn count_boundary() {
    black_box(BOUNDARY);
}
