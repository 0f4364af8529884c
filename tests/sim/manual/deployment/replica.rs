//! A service that follows the Guide's rules for a shutdown, with work that records its progress.

use std::{
    error::Error,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorumlock::{Locker, PartitionGuard, Partitions, RunError, Schedule};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::Journal;

pub(super) const PARTITIONS: usize = 12;
const DRAIN: Duration = Duration::from_secs(25);
const JOB_PERIOD: Duration = Duration::from_secs(10);
const JOB_TIME: Duration = Duration::from_secs(8);
const STEP_TIME: Duration = Duration::from_millis(1_700);
const IDLE_TIME: Duration = Duration::from_millis(400);
const REQUEST_TIME: Duration = Duration::from_millis(900);

pub(super) type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

pub(super) async fn replica(
    locker: Locker,
    journal: Journal,
    sigterm: CancellationToken,
) -> Outcome {
    let stop = CancellationToken::new();
    let mut parts = JoinSet::new();
    parts.spawn(serve_requests(locker.clone(), journal.clone(), stop.clone()));
    parts.spawn(partitions(locker.clone(), journal.clone(), stop.clone()));
    parts.spawn(job(locker.clone(), journal.clone(), stop.clone()));
    parts.spawn(leader(locker.clone(), journal, stop.clone()));

    let mut results = Vec::new();
    tokio::select! {
        () = sigterm.cancelled() => {}
        result = parts.join_next() => results.extend(result),
    }

    stop.cancel();
    let drain = async {
        while let Some(result) = parts.join_next().await {
            results.push(result);
        }
    };
    let in_time = timeout(DRAIN, drain).await;
    locker.shutdown().await;

    for result in results {
        result??;
    }
    Ok(in_time?)
}

async fn serve_requests(locker: Locker, journal: Journal, stop: CancellationToken) -> Outcome {
    while !stop.is_cancelled() {
        let request = async |_: &_| {
            journal.work("request", None, REQUEST_TIME).await;
            Ok::<_, RunError>(())
        };
        locker.run("ledger", request).await?;
    }
    Ok(())
}

async fn partitions(locker: Locker, journal: Journal, stop: CancellationToken) -> Outcome {
    let work = async move |term: Arc<PartitionGuard>, partition: usize| {
        // Batches take from 1 s to 15 s, so that the slowest term must not hold up the others.
        let batch_time = Duration::from_millis(1_000 + 1_270 * u64::try_from(partition).unwrap());
        while !term.is_stop_requested() {
            journal.work(&format!("partition-{partition}"), None, batch_time).await;
        }
        Ok::<_, !>(())
    };
    Ok(locker
        .lead_partitions_until("orders", Partitions::new(PARTITIONS), stop.cancelled(), work)
        .await?)
}

async fn job(locker: Locker, journal: Journal, stop: CancellationToken) -> Outcome {
    let job = async |_: &_, at: SystemTime| {
        let occurrence = at.duration_since(UNIX_EPOCH).unwrap().as_secs() / JOB_PERIOD.as_secs();
        journal.work("job", Some(occurrence), JOB_TIME).await;
        Ok::<_, !>(())
    };
    Ok(locker.schedule_until("export", Schedule::every(JOB_PERIOD), stop.cancelled(), job).await?)
}

async fn leader(locker: Locker, journal: Journal, stop: CancellationToken) -> Outcome {
    let term = async |_: &_| {
        while !stop.is_cancelled() {
            if stop.run_until_cancelled(sleep(IDLE_TIME)).await.is_some() {
                journal.work("leader", None, STEP_TIME).await;
            }
        }
    };
    while !stop.is_cancelled() {
        locker.lead_until("outbox-relay", DRAIN, stop.cancelled(), term).await?;
    }
    Ok(())
}
