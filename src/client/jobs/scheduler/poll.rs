//! The periodic reads of a job's records. They take no lock.

use std::future::pending;

use crate::{
    client::locker::Locker,
    runtime::clock::Moment,
    types::{history::History, job_request::JobRequest},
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

/// Returns the next successful read that the client makes for all of its jobs.
pub(super) async fn next_poll(locker: &Locker, name: &str) -> Polled {
    while let Ok((started, states)) = locker.job_poller.next(name).await {
        if let Some([history, pause, trigger]) = states {
            let [pause, trigger] = [pause, trigger].map(JobRequest::parse);
            return Polled { started, history: History::parse(history), pause, trigger };
        }
    }
    // The scheduler reports that the client has stopped.
    pending().await
}
