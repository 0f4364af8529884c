//! The periodic reads of a job's records. They take no lock.

use tokio::time::sleep;

use crate::{
    backend::interface::RecordKind,
    client::locker::Locker,
    runtime::clock::Moment,
    types::{
        history::History,
        job_request::{JobRequest, POLL_INTERVAL},
    },
};

/// One read of a job's records.
#[derive(Debug, Default)]
pub(super) struct Polled {
    /// A time before the read was sent.
    pub(super) started: Moment,
    pub(super) history: History,
    pub(super) pause: JobRequest,
    pub(super) trigger: JobRequest,
}

/// Returns the next successful read. Reads are [`POLL_INTERVAL`] apart.
pub(super) async fn next_poll(locker: &Locker, name: &str) -> Polled {
    loop {
        sleep(POLL_INTERVAL).await;
        let started = locker.clock.now();
        let read = |kind: RecordKind| locker.backend.read_state(kind, name);
        if let Ok((history, pause, trigger)) = tokio::try_join!(
            read(RecordKind::History),
            read(RecordKind::Pause),
            read(RecordKind::Trigger),
        ) {
            let [pause, trigger] = [pause, trigger].map(JobRequest::parse);
            return Polled { started, history: History::parse(history), pause, trigger };
        }
    }
}
