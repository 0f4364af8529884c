//! The scheduled job of Jobs, whose first run waits for a reply that never arrives.

use std::{
    cell::Cell,
    error::Error,
    future::pending,
    io,
    time::{Duration, SystemTime},
};

use quorumlock::{LockOptions, Locker, Schedule};
use tokio::time::sleep;

use crate::support::{manual::assert_documented, timing::MINUTE};

thread_local! {
    static RUNS: Cell<u32> = Cell::default();
}

async fn bill(_scheduled_at: SystemTime) -> io::Result<()> {
    if RUNS.replace(RUNS.get() + 1) == 0 {
        pending::<()>().await;
    }
    Ok(())
}

include!("nightly_job_manual.rs");

/// Requests a run twice, and returns whether a run has started after the one that hangs.
async fn runs_again(
    job: impl AsyncFn(&Locker) -> Result<(), Box<dyn Error + Send + Sync>>,
) -> bool {
    let locker = Locker::open("memory://").await.unwrap();
    let operator = async {
        for _ in 0..2 {
            sleep(MINUTE).await;
            locker.trigger_job("billing").await.unwrap();
        }
        sleep(11 * MINUTE).await;
    };
    tokio::select! {
        result = job(&locker) => panic!("{result:?}"),
        () = operator => RUNS.take() > 1,
    }
}

#[tokio::test(start_paused = true)]
async fn hung_run_stops_the_job_unless_it_has_max_hold() {
    assert_documented(include_str!("../../../docs/jobs.md"), include_str!("nightly_job_manual.rs"));
    assert!(runs_again(nightly).await);

    let unbounded = async |locker: &Locker| {
        let schedule = Schedule::cron("0 3 * * *", "Europe/Berlin")?;
        locker.schedule("billing", schedule, async |_, at| bill(at).await).await?
    };
    assert!(!runs_again(unbounded).await);
}
