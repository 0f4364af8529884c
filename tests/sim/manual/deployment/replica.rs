//! The program of the Guide's section on shutdown, with work that records its progress.

use std::{
    convert::Infallible,
    error::Error,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorumlock::{LeadError, Locker, PartitionGuard, Partitions, RunError, Schedule};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::Journal;

pub(super) const PARTITIONS: usize = 12;
const JOB_PERIOD: Duration = Duration::from_secs(10);
const JOB_TIME: Duration = Duration::from_secs(8);
const STEP_TIME: Duration = Duration::from_millis(1_700);
const REQUEST_TIME: Duration = Duration::from_millis(900);

pub(super) async fn replica(
    locker: Locker,
    journal: Journal,
    stop: CancellationToken,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let result = tokio::try_join!(
        async { Ok(serve_requests(&locker, &journal, &stop).await?) },
        async { Ok(consume(&locker, journal.clone(), &stop).await?) },
        async { Ok(export(&locker, &journal, &stop).await?) },
        async { Ok(relay(&locker, &journal, &stop).await?) },
    );
    locker.shutdown().await;
    result.map(drop)
}

async fn serve_requests(
    locker: &Locker,
    journal: &Journal,
    stop: &CancellationToken,
) -> Result<(), RunError> {
    while !stop.is_cancelled() {
        let request = async |_: &_| {
            journal.work("request", None, REQUEST_TIME).await;
            Ok::<_, RunError>(())
        };
        locker.run("ledger", request).await?;
    }
    Ok(())
}

async fn consume(
    locker: &Locker,
    journal: Journal,
    stop: &CancellationToken,
) -> Result<(), LeadError> {
    let work = async move |term: Arc<PartitionGuard>, partition: usize| {
        // Batches take from 1 s to 15 s, so that the slowest term must not hold up the others.
        let batch_time = Duration::from_millis(1_000 + 1_270 * u64::try_from(partition).unwrap());
        while !term.is_stop_requested() {
            journal.work(&format!("partition-{partition}"), None, batch_time).await;
        }
        Ok::<_, Infallible>(())
    };
    locker
        .lead_partitions_until("orders", Partitions::new(PARTITIONS), stop.cancelled(), work)
        .await
}

async fn export(
    locker: &Locker,
    journal: &Journal,
    stop: &CancellationToken,
) -> Result<(), LeadError> {
    let job = async |_: &_, at: SystemTime| {
        let occurrence = at.duration_since(UNIX_EPOCH).unwrap().as_secs() / JOB_PERIOD.as_secs();
        journal.work("job", Some(occurrence), JOB_TIME).await;
        Ok::<_, Infallible>(())
    };
    Ok(locker.schedule_until("export", Schedule::every(JOB_PERIOD), stop.cancelled(), job).await?)
}

async fn relay(
    locker: &Locker,
    journal: &Journal,
    stop: &CancellationToken,
) -> Result<(), LeadError> {
    let step = Mutex::new(());
    let leader = locker.lead_with("outbox-relay", async |_| {
        loop {
            let _step = step.lock().await;
            journal.work("leader", None, STEP_TIME).await;
        }
    });
    tokio::select! {
        result = leader => result,
        _ = async { stop.cancelled().await; step.lock().await } => Ok(()),
    }
}
