//! Polls a scheduled job's records in the background, and restores updates that the servers lose.
//!
//! The *pause* record is open while the job is paused. The *trigger* record holds an operator's
//! request for a run, and is updated when that run starts or is withdrawn.

use std::{future::pending, sync::Arc};

use tokio::sync::Notify;
use tokio_util::sync::DropGuard;

use crate::{
    backend::interface::RecordKind,
    client::{
        jobs::{
            history::History,
            job_request::{JobRequest, KnownPause, KnownTrigger},
        },
        locker::Locker,
    },
    runtime::{Moment, Mutex, watch},
};

pub(super) struct Monitor {
    locker: Locker,
    name: String,
    pause: Mutex<KnownPause>,
    trigger: Mutex<KnownTrigger>,
    polled: watch::Sender<Polled>,
    /// Requests a read although the records have not changed.
    read_requested: Notify,
}

impl Monitor {
    pub(super) fn new(locker: &Locker, name: &str) -> Self {
        Self {
            locker: locker.clone(),
            name: name.to_owned(),
            pause: Mutex::default(),
            trigger: Mutex::default(),
            polled: watch::Sender::new(Polled::default()),
            read_requested: Notify::new(),
        }
    }

    /// Follows the records until the guard is dropped. This is a task because a job may block its
    /// own: the replica could then miss a resumption, and later restore the pause that it ended.
    pub(super) fn spawn(self: &Arc<Self>) -> DropGuard {
        let monitor = Arc::clone(self);
        let background = &self.locker.background;
        let stop = background.closing.child_token();
        let guard = stop.clone().drop_guard();
        let task = async move { stop.run_until_cancelled(monitor.run()).await };
        drop(background.spawn_untracked(task));
        guard
    }

    /// Reads the job's records repeatedly, at the pace of the client's poller, and publishes each
    /// read in `self.polled`. Rewrites a pause or trigger record that the servers have rolled back.
    async fn run(&self) -> ! {
        loop {
            // Subscribe before reading, so that no change after the read is missed.
            let change = self.locker.backend.subscribe(&RecordKind::STATES, &self.name).await;
            let polled = next_poll(&self.locker, &self.name).await;

            // If this replica knows a newer record than the stored one, the servers have lost an update.
            let stored_pause = polled.pause;
            let stored_trigger = polled.trigger;
            let pause = self.merge_known_pause(stored_pause);
            let trigger = self.merge_known_trigger(stored_trigger);
            // A rollback can reopen a request that was already handled. Publish the newer trigger,
            // so that such a request does not wake the scheduler.
            self.polled.send_replace(Polled { trigger, ..polled });

            if trigger != stored_trigger {
                debug_assert!(stored_trigger.precedes(trigger), "a restored trigger is newer");
                self.restore_trigger(trigger).await;
            }
            if pause != stored_pause {
                self.restore_pause(pause).await;
                // Do not wait for a change, so that a failed write is retried at the next poll.
                continue;
            }

            // If the backend supports subscriptions, postpone the next read until a record changes
            // or the scheduler requests a fresh read.
            if let Some(change) = change {
                tokio::select! {
                    biased;
                    () = change => {}
                    () = self.read_requested.notified() => {}
                }
            }
        }
    }

    /// Returns the newer of the stored pause record and the one that this replica remembers.
    pub(super) fn merge_known_pause(&self, stored: JobRequest) -> JobRequest {
        self.pause.lock().merge(stored, self.locker.unix_ms(&self.name))
    }

    /// Returns the stored trigger, unless this replica remembers that it was started or withdrawn.
    pub(super) fn merge_known_trigger(&self, stored: JobRequest) -> JobRequest {
        self.trigger.lock().merge(stored, self.locker.unix_ms(&self.name))
    }

    /// Resolves when a read that starts after this call meets the condition.
    pub(super) async fn until(&self, condition: impl Fn(&Polled) -> bool) {
        let mut polled = self.polled.subscribe();
        let since = self.locker.clock.now();
        let is_met = |polled: &Polled| {
            let is_recent = polled.started > since;
            if !is_recent {
                self.read_requested.notify_one();
            }
            is_recent && condition(polled)
        };
        polled.wait_for(is_met).await.ok();
    }

    /// Returns whether the first read that starts after this call meets the condition.
    pub(super) async fn next_read(&self, condition: impl Fn(&Polled) -> bool) -> bool {
        self.until(|_| true).await;
        condition(&self.polled.borrow())
    }

    async fn restore_trigger(&self, trigger: JobRequest) {
        let action = if trigger.is_withdrawn() { "cancellation" } else { "start" };
        self.restore(RecordKind::Trigger, trigger, &format!("{action} of a requested run")).await;
    }

    async fn restore_pause(&self, pause: JobRequest) {
        let action = if pause.is_open() { "pause" } else { "resumption" };
        self.restore(RecordKind::Pause, pause, action).await;
    }

    /// Keeps the revision, so that the write cannot replace a later update. The next poll retries.
    async fn restore(&self, kind: RecordKind, request: JobRequest, lost: &str) {
        if self.locker.write_request(kind, &self.name, request).await.is_ok() {
            tracing::warn!(
                job = self.name.as_str(),
                "restored the job's {lost}, which the servers had lost"
            );
        }
    }
}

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
            return Polled {
                started,
                history: History::parse(history),
                pause: JobRequest::parse(pause),
                trigger: JobRequest::parse(trigger),
            };
        }
    }
    // The scheduler reports that the client has stopped.
    pending().await
}
