//! Writes a report once per night, although three replicas each schedule it.
//!
//! Run with `cargo run --example nightly_report`. Servers and time are simulated.
#![allow(clippy::print_stdout, reason = "the example prints its progress")]
use std::{error::Error, time::Duration};

use quorumlock::{Locker, Once, sim::SimCluster};
use tokio::time::{interval, sleep};

/// A shortened day, which keeps the simulation fast.
const DAY: Duration = Duration::from_mins(10);

async fn write_report() -> Result<&'static str, std::io::Error> {
    sleep(Duration::from_millis(50)).await;
    Ok("12 pages")
}

/// Runs one replica, starting `late` milliseconds late. Returns the nights it wrote the report.
async fn replica(name: &str, locker: Locker, late: u64) -> Result<Vec<u32>, Box<dyn Error>> {
    sleep(Duration::from_millis(late)).await;

    let mut timer = interval(DAY);
    let mut written = Vec::new();
    for night in 1..=5 {
        timer.tick().await;
        match locker.once_per("nightly report", DAY, async |_guard| write_report().await).await? {
            Once::Ran(report) => {
                println!("night {night}: {name} wrote the report ({report})");
                written.push(night);
            }
            Once::AlreadyRan => println!("night {night}: {name} skipped (already written)"),
            Once::Running => println!("night {night}: {name} skipped (in progress elsewhere)"),
        }
    }
    Ok(written)
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let cluster = SimCluster::new(3);
    let connect = || Locker::builder().sim(&cluster).connect();
    let (a, b, c) = tokio::try_join!(connect(), connect(), connect())?;
    let (a, b, c) =
        tokio::try_join!(replica("a", a, 300), replica("b", b, 0), replica("c", c, 20))?;

    let mut written = [a, b, c].concat();
    written.sort_unstable();
    assert_eq!(written, [1, 2, 3, 4, 5], "exactly one report per night");
    Ok(())
}
