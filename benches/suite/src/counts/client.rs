//! The child process that runs a fixed number of pairs, each with a new name.

use std::{
    hint::black_box,
    sync::Arc,
    time::{Duration, Instant},
};

use super::lockstep::Lockstep;
use crate::{
    baselines::floor::Floor,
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

/// Parses the child's output, which is the duration of its slowest pair.
pub fn slowest(line: &str) -> Duration {
    Duration::from_millis(line.parse().expect("milliseconds"))
}

/// Child entry point. The optional last argument is the process ID of a server to pause.
pub fn run(arguments: &[&str]) {
    let [kind, url, tasks, server @ ..] = arguments else { panic!("{arguments:?}") };
    let kind = Kind::named(kind).expect("a kind");
    let tasks = tasks.parse().expect("a number");
    let lockstep = Lockstep::new(server.first().map(|pid| pid.parse().expect("a process ID")));
    lockstep.runtime().block_on(async {
        let locker = connect(kind, url, &lockstep).await.expect("connected");
        let warm_up = names("warmup", tasks, pairs_per_task(tasks) / 5);
        let counted = names("orders", tasks, pairs_per_task(tasks));
        pairs(&locker, warm_up).await;
        child::ready();
        count_boundary();
        let slowest = pairs(&locker, counted).await;
        count_boundary();
        println!("{}", slowest.as_millis());
        // Disconnecting now would add to the server's count, so wait to be killed.
        child::ready();
    });
}

async fn connect(kind: Kind, url: &str, lockstep: &Arc<Lockstep>) -> Result<AnyLocker, Failure> {
    // The library's own I/O thread has the same kind of runtime, but cannot take turns.
    let io_thread = || on_new_thread(lockstep.runtime());
    let urls = [url.to_owned()];
    Ok(match kind {
        Kind::Ours => {
            AnyLocker::Ours(locker::builder(&urls, TTL).runtime(io_thread()).connect().await?)
        }
        Kind::Floor => AnyLocker::Floor(Floor::connect(url, &io_thread()).await?),
        _ => AnyLocker::connect(kind, &urls, TTL).await?,
    })
}

/// Returns the lock names of each task. They are leaked, so that freeing them is not counted.
fn names(prefix: &str, tasks: usize, pairs: usize) -> Vec<&'static [String]> {
    let of_task = |task| (0..pairs).map(move |pair| format!("{prefix}:{task:02}-{pair:04}"));
    (0..tasks).map(|task| &*of_task(task).collect::<Vec<_>>().leak()).collect()
}

/// Runs a task for each list of names, and returns the duration of the slowest pair.
async fn pairs(locker: &AnyLocker, names: Vec<&'static [String]>) -> Duration {
    let work = |names: &'static [String]| {
        let locker = locker.clone();
        tokio::spawn(async move {
            let (mut slowest, mut started) = (Duration::ZERO, Instant::now());
            for name in names {
                locker.pair(name).await.expect("a free lock");
                let now = Instant::now();
                (slowest, started) = (slowest.max(now - started), now);
            }
            slowest
        })
    };
    let tasks: Vec<_> = names.into_iter().map(work).collect();
    let mut slowest = Duration::ZERO;
    for task in tasks {
        slowest = slowest.max(task.await.expect("the task should not panic"));
    }
    slowest
}

/// Starts or ends the count. The body keeps the compiler from removing or merging the function.
#[inline(never)]
fn count_boundary() {
    black_box(BOUNDARY);
}
