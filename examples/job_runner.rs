//! Tests how application code handles a lost lock, by pausing a job runner in the middle of a job.
//!
//! Run with `cargo run --example job_runner`. Servers and time are simulated, so it finishes
//! immediately.
#![allow(clippy::print_stdout, reason = "the example prints its progress")]
use std::{error::Error, time::Duration};

use quorumlock::{AcquireError, Locker, sim::SimCluster};
use tokio::time::{Instant, sleep};

const STEPS: u32 = 5;
const STEP: Duration = Duration::from_secs(1);

/// One replica of a service. This is the code under test, and it does not depend on the simulator.
struct JobRunner {
    replica: &'static str,
    locker: Locker,
    started: Instant,
}

#[derive(Debug, PartialEq, Eq)]
enum Ended {
    Finished,
    LostBefore { step: u32 },
}

impl JobRunner {
    /// Runs the job under the lock, stopping before any step that could outlast the lock.
    async fn run(&self) -> Result<Ended, AcquireError> {
        let guard = self.locker.acquire("nightly-report").await?;
        self.log(&format!("acquired the lock, valid for {:.1?}", guard.remaining()));

        for step in 1..=STEPS {
            if guard.remaining() < STEP {
                self.log(&format!("lost the lock and stopped before step {step}"));
                return Ok(Ended::LostBefore { step });
            }
            self.log(&format!("started step {step}"));
            // The work goes here. A process that pauses during a step resumes without checking the
            // lock, so it must be fenced or idempotent.
            sleep(STEP).await;
        }

        match guard.release().await {
            Ok(()) => self.log("finished and released the lock"),
            Err(error) => self.log(&format!("finished, but the release failed: {error}")),
        }
        Ok(Ended::Finished)
    }

    fn log(&self, message: &str) {
        log(self.started, &format!("replica {} {message}", self.replica));
    }
}

fn log(started: Instant, message: &str) {
    println!("[{:>6.3} s] {message}", started.elapsed().as_secs_f64());
}

// Tokio's paused clock advances only when all tasks are idle, which makes the run deterministic.
#[tokio::main(flavor = "current_thread", start_paused = true)]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let started = Instant::now();
    let cluster = SimCluster::new(5);

    // Each simulated process has its own connections.
    let process_a = cluster.client();
    let process_b = cluster.client();
    let locker = Locker::builder().new_fleet().sim_client(&process_a).connect().await?;
    let a = JobRunner { replica: "a", locker, started };
    let locker = Locker::builder().new_fleet().sim_client(&process_b).connect().await?;
    let b = JobRunner { replica: "b", locker, started };

    let faults = async {
        sleep(Duration::from_millis(2_500)).await;
        log(started, "pausing replica a");
        process_a.pause();
        sleep(Duration::from_secs(10)).await;
        log(started, "resuming replica a");
        process_a.resume();
    };
    let (a, b, ()) = tokio::join!(process_a.run(a.run()), process_b.run(b.run()), faults);

    // `run` returns `None` if the process was killed.
    assert_eq!(a.transpose()?, Some(Ended::LostBefore { step: 4 }));
    assert_eq!(b.transpose()?, Some(Ended::Finished));
    assert!(cluster.broken_assumptions().is_empty(), "a pause violates no assumption");
    println!("Only replica b completed the job.");
    Ok(())
}
