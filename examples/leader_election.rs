//! Elects a leader among three replicas. When the leader is killed, another takes over.
//!
//! Run with `cargo run --example leader_election`. Servers and time are simulated.
#![allow(clippy::print_stdout, reason = "the example prints its progress")]
use std::{error::Error, time::Duration};

use futures::future::join_all;
use quorumlock::{LeadError, Locker, sim::SimCluster};
use tokio::time::{Instant, sleep};

/// Runs one replica, which steps down after five seconds as the leader.
async fn replica(name: &str, locker: &Locker, started: Instant) -> Result<(), LeadError> {
    let log =
        |message: &str| println!("[{:>6.3} s] {name} {message}", started.elapsed().as_secs_f64());
    let lead = locker.lead_with("leader", async |term| {
        log(&format!("became the leader with token {}", term.token()));
        for job in 1..=5 {
            // A real job should present the token with its reads and writes. See the `fenced` module.
            sleep(Duration::from_secs(1)).await;
            log(&format!("started job {job}"));
        }
    });
    lead.await?;
    log("stepped down");
    Ok(())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), Box<dyn Error>> {
    let started = Instant::now();
    let cluster = SimCluster::new(3);
    let mut replicas = Vec::new();
    for name in ["a", "b", "c"] {
        let process = cluster.client();
        let locker = Locker::builder().sim_client(&process).identity(name).connect().await?;
        replicas.push((name, process, locker));
    }

    let runs = replicas.iter().map(|(name, process, locker)| {
        process.run(replica(name, locker, started)) // Returns `None` if the process is killed.
    });
    let kill_leader = async {
        sleep(Duration::from_millis(3_700)).await;
        for (name, process, locker) in &replicas {
            let leader = locker.holder("leader").await?;
            if leader.is_some_and(|leader| leader.identity() == *name) {
                println!("[{:>6.3} s] killing {name}", started.elapsed().as_secs_f64());
                process.kill();
            }
        }
        Ok::<_, Box<dyn Error>>(())
    };
    let (outcomes, kill_result) = tokio::join!(join_all(runs), kill_leader);
    kill_result?;

    // `flatten` skips the killed replica. The other two must have stepped down without an error.
    let survivors = outcomes.into_iter().flatten().collect::<Result<Vec<_>, _>>()?;
    assert_eq!(survivors.len(), 2);
    Ok(())
}
