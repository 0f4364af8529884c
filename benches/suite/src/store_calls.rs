//! Measures hand-overs and listings on an SQL store, also in the previous release.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use quorumlock::Locker;
use sqlx::{Connection, MySqlConnection, SqliteConnection};
use tokio::time::sleep;

use crate::{
    baselines::sqlx::LeaseTable,
    child::Running,
    concurrent_sql::UPDATE,
    dataset::{Dataset, Metric, quantile},
    locker::{self, Kind, TTL},
    plan::{Plan, runtime},
    previous,
    uncontended::rounds,
};

/// The child mode that selects [`child`].
pub const MODE: &str = "store-calls";

const OWN_HAND_OVER: Metric = Metric::new("Hand-over between tasks", "ms");
const HAND_OVER: Metric = Metric::new("Hand-over between clients", "ms");
const LISTING: Metric = Metric::new("Listing 500 locks", "ms");
const QUERY: &str = "one query";
/// Each call with its alternative.
pub const CALLS: [(Metric, &str); 3] =
    [(OWN_HAND_OVER, UPDATE), (HAND_OVER, UPDATE), (LISTING, QUERY)];

const LISTED: usize = 500;
const SAMPLES: u32 = 11;
const LIST: &str = "SELECT * FROM quorumlock_entries";

pub fn run(plan: Plan, data: &mut Dataset, scenario: &'static str, setting: &str, url: &str) {
    for kind in rounds(plan, &[Kind::Ours, Kind::Previous]).flatten() {
        let Some((program, _)) = previous::resolve(kind) else { continue };
        let mut child = Running::start_program(program, &[MODE, url]);
        for (call, alternative) in CALLS {
            data.add(scenario, setting, call, kind, child.line().parse().expect("milliseconds"));
            let baseline = child.line().parse().expect("milliseconds");
            if kind == Kind::Ours {
                data.add(scenario, setting, call, alternative, baseline);
            }
        }
        child.rest();
    }
}

/// Child entry point. Prints the milliseconds of each of the [`CALLS`], followed by its alternative's.
pub fn child(arguments: &[&str]) {
    let [url] = *arguments else { panic!("{arguments:?}") };
    let file = url.strip_prefix("sqlite://").map(Path::new);
    runtime().block_on(async {
        let urls = [url.to_owned()];
        let first = locker::open(Kind::Ours, &urls, TTL).await.expect("connected");
        let second = locker::open(Kind::Ours, &urls, TTL).await.expect("connected");
        let table = match file {
            Some(path) => LeaseTable::sqlite(path).await,
            None => LeaseTable::mysql(url).await,
        };
        let mut table = table.expect("a table");
        let row = format!("hand-over:{}", std::process::id());

        for waiter in [&first, &second] {
            // The holds end at different points of the waiter's polls.
            let hold = |sample| Duration::from_millis(20) * (sample + 1);
            print_median(async |sample| hand_over(&first, waiter, hold(sample)).await).await;
            print_time(async || table.pair(&row, TTL).await.expect("a pair")).await;
        }

        let mut guards = Vec::new();
        for index in 0..LISTED {
            guards.push(first.acquire(&format!("listed:{index}")).await.expect("a free lock"));
        }
        print_time(async || assert_eq!(second.holders().await.expect("a list").len(), LISTED))
            .await;
        if file.is_some() {
            let mut connection = SqliteConnection::connect(url).await.expect("connected");
            print_time(async || {
                drop(sqlx::query(LIST).fetch_all(&mut connection).await.expect(LIST));
            })
            .await;
        } else {
            let mut connection = MySqlConnection::connect(url).await.expect("connected");
            print_time(async || {
                drop(sqlx::query(LIST).fetch_all(&mut connection).await.expect(LIST));
            })
            .await;
        }

        for guard in guards {
            guard.release().await.expect("released");
        }
        first.shutdown().await;
        second.shutdown().await;
    });
}

/// Returns the time from the start of a release until the waiter has the lock.
async fn hand_over(holder: &Locker, waiter: &Locker, hold: Duration) -> Duration {
    let guard = holder.acquire("handed").await.expect("a free lock");
    let release = async {
        sleep(hold).await;
        let started = Instant::now();
        guard.release().await.expect("released");
        started
    };
    let wait = async { (waiter.acquire("handed").await.expect("a hand-over"), Instant::now()) };

    let (started, (next, granted)) = tokio::join!(release, wait);
    next.release().await.expect("released");
    granted - started
}

async fn print_time(mut call: impl AsyncFnMut()) {
    print_median(async |_| {
        let started = Instant::now();
        call().await;
        started.elapsed()
    })
    .await;
}

async fn print_median(mut measure: impl AsyncFnMut(u32) -> Duration) {
    let mut times = Vec::new();
    for sample in 0..SAMPLES {
        times.push(measure(sample).await);
    }
    times.sort_unstable();
    println!("{}", quantile(&times, 0.5).expect("samples").as_secs_f64() * 1e3);
}
