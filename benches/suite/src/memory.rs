//! Measures a server's memory while locks are held, and after many have finished.

use std::time::Duration;

use quorumlock::Locker;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    cpu,
    dataset::{Dataset, Metric, OURS, grouped},
    locker::{self, Kind, TTL, open},
    measure::{SERVER_CPU, micros},
    plan::{Plan, runtime},
    support::Server,
};

pub const NAME: &str = "memory";
pub const HELD: Metric = Metric::new("per held lock", "B");
pub const AT_START: Metric = Metric::new("before the first call", "kB");
pub const AT_END: Metric = Metric::new("after the last call", "kB");
pub const SETTLED: Metric = Metric::new("8 s later", "kB");
pub const KEYS: Metric = Metric::new("keys left", "");

const POLICIES: [&str; 2] = ["noeviction", "volatile-lru"];
/// Longer than the default `fence_idle_ttl`, so that the server can expire any token counters.
const SETTLE: Duration = Duration::from_secs(8);
const TASKS: usize = 500;

pub fn run(plan: Plan, data: &mut Dataset) {
    let (held, finished) = plan.pick((20_000, 1_000_000), (1_000, 5_000));
    for policy in plan.settings(&POLICIES) {
        let setting = format!("{policy}, {} calls", grouped(finished));
        let mut add = |metric, sample| data.add(NAME, &setting, metric, OURS, sample);
        runtime().block_on(async {
            let (server, locker) = start(policy).await;
            let before = used(&server);
            let guards = in_tasks(&locker, held, |locker, name| async move {
                locker.acquire_fenced(&name).await.expect("a free lock")
            })
            .await;
            add(HELD, (used(&server) - before) / held as f64);
            drop(guards);
            locker.shutdown().await;

            let (server, locker) = start(policy).await;
            add(AT_START, used(&server) / 1e3);
            let cpu_before = cpu::of(&[server.pid()]);
            in_tasks(&locker, finished, |locker, name| async move {
                locker::run(&locker, &name).await.expect("a free lock");
            })
            .await;
            add(AT_END, used(&server) / 1e3);
            sleep(SETTLE).await;
            add(SETTLED, used(&server) / 1e3);
            add(KEYS, server.command(&["DBSIZE"]).into_int() as f64);
            let cpu = cpu::of(&[server.pid()]).saturating_sub(cpu_before);
            add(SERVER_CPU, micros(cpu) / finished as f64);
            locker.shutdown().await;
        });
    }
}

async fn start(policy: &str) -> (Server, Locker) {
    let server = Server::with_args(&["--maxmemory", "1gb", "--maxmemory-policy", policy]);
    // Latency histograms would add tens of kilobytes for each command that the scripts call.
    server.command(&["CONFIG", "SET", "latency-tracking", "no"]);
    let locker = open(Kind::Ours, &[server.url()], TTL).await.expect("a client");
    locker::run(&locker, "warm-up").await.expect("a free lock");
    (server, locker)
}

/// Returns the bytes that the server has allocated.
fn used(server: &Server) -> f64 {
    server.info("memory")["used_memory"].parse().expect("a number")
}

/// Calls `each` with `count` different lock names.
async fn in_tasks<F>(
    locker: &Locker,
    count: usize,
    each: fn(Locker, String) -> F,
) -> Vec<Vec<F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let locker = locker.clone();
        tasks.spawn(async move {
            let mut outputs = Vec::new();
            for index in (task..count).step_by(TASKS) {
                outputs.push(each(locker.clone(), format!("orders:{index:07}")).await);
            }
            outputs
        });
    }
    tasks.join_all().await
}
