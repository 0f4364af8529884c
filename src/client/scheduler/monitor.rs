//! Follows a job's records in every state of its replica, and restores a pause that the servers lose.

use std::convert::Infallible;

use tokio::sync::{Notify, watch};

use super::poll::{Polled, next_poll};
use crate::{
    backend::interface::RecordKind,
    client::locker::Locker,
    runtime::mutex::Mutex,
    types::job_request::{JobRequest, KnownPause},
};

pub(super) struct Monitor<'a> {
    locker: &'a Locker,
    name: &'a str,
    pause: Mutex<KnownPause>,
    polled: watch::Sender<Polled>,
    /// Requests a read although the records have not changed.
    wanted: Notify,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(locker: &'a Locker, name: &'a str) -> Self {
        let (pause, polled) = (KnownPause::default(), Polled::default());
        Self {
            locker,
            name,
            pause: Mutex::new(pause),
            polled: watch::Sender::new(polled),
            wanted: Notify::new(),
        }
    }

    /// Must also run during a run and a wait for the lock, or the replica could miss a resumption
    /// and later restore the pause that it ended.
    pub(super) async fn run(&self) -> Infallible {
        loop {
            // Precedes the read, so that no change can fall between the two.
            let change = self.locker.backend.subscribe(&RecordKind::STATES, self.name).await;
            let polled = next_poll(self.locker, self.name).await;
            let stored = polled.pause;
            let pause = self.latest_pause(stored);
            self.polled.send_replace(polled);
            if pause != stored {
                self.restore(pause).await;
            } else if let Some(change) = change {
                tokio::select! {
                    biased;
                    () = change => {}
                    () = self.wanted.notified() => {}
                }
            }
        }
    }

    /// Returns the newer of the stored pause record and the one that this replica remembers.
    pub(super) fn latest_pause(&self, stored: JobRequest) -> JobRequest {
        self.pause.lock().merge(stored, self.locker.unix_ms())
    }

    /// Resolves when a read that starts after this call meets the condition.
    pub(super) async fn until(&self, condition: impl Fn(&Polled) -> bool) {
        let (mut polled, since) = (self.polled.subscribe(), self.locker.clock.now());
        let is_met = |polled: &Polled| {
            let is_recent = polled.started > since;
            if !is_recent {
                self.wanted.notify_one();
            }
            is_recent && condition(polled)
        };
        polled.wait_for(is_met).await.ok();
    }

    /// Keeps the revision, so that the write cannot replace a later update. The next poll retries.
    async fn restore(&self, pause: JobRequest) {
        if self.locker.write_request(RecordKind::Pause, self.name, pause).await.is_ok() {
            let lost = if pause.is_open { "pause" } else { "resumption" };
            tracing::warn!(
                job = self.name,
                "restored the job's {lost}, which the servers had lost"
            );
        }
    }
}
