//! `quorumlock run --once-per`: skips a command that has already succeeded.

use std::time::Duration;

use quorumlock::{AcquireError, LockGuard, Once, OnceError, OptionsError};
use tokio::{
    sync::{Mutex, oneshot},
    time::sleep,
};

use super::{
    messages::{announce_wait, report_skip, terminated},
    mode::Mode,
    session::Session,
    wait::{Wait, denied, is_denied, no_quorum, node_states, released_late},
};
use crate::{
    clock,
    exit::End,
    output::failure::{Failure, note},
    process::{Job, Signals},
};

/// How often `--once-per` retries while the job is running elsewhere or there is no quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Runs the command unless it has succeeded in this period. Waits for a concurrent run, because
    /// that run may fail.
    pub(super) async fn once_per(&mut self, period: Duration, wait: Wait) -> Result<End, Failure> {
        let (mut is_announced, called) = (false, clock::now());
        let mut waited = Duration::ZERO;
        loop {
            let end = self.once_now(period, wait, waited).await;
            let is_unavailable = end.as_ref().is_err_and(|failure| failure.end == End::NoQuorum);
            let retries = async { is_unavailable && wait.retries_busy_file(&self.locker).await };
            tokio::select! {
                biased;
                retries = retries => if retries { continue },
                signal = self.signals.next() => return Err(Failure::silent(End::by(signal))),
            }
            let may_pass = |failure: &Failure| matches!(failure.end, End::Held(_) | End::NoQuorum);
            let left = wait.for_lock();
            if left.is_zero() || is_denied(&self.locker) || !end.as_ref().is_err_and(may_pass) {
                return end;
            }
            if !std::mem::replace(&mut is_announced, true) {
                announce_wait(&self.locker, &self.task.name).await;
            }
            tokio::select! {
                () = sleep(left.min(RETRY_INTERVAL)) => {}
                signal = self.signals.next() => return Err(Failure::silent(End::by(signal))),
            }
            waited = clock::now().saturating_sub(called);
        }
    }

    async fn once_now(
        &mut self,
        period: Duration,
        wait: Wait,
        waited: Duration,
    ) -> Result<End, Failure> {
        let Self { locker, signals, task, .. } = self;
        let mut begun = None;
        // Signals interrupt the wait until the body starts, and are then forwarded to the command.
        let (started, has_started) = oneshot::channel::<()>();
        let shared: Mutex<&mut Signals> = Mutex::new(signals);
        let interrupted = async {
            let mut signals = shared.lock().await;
            tokio::select! {
                biased;
                signal = signals.next() => Some(Failure::silent(End::by(signal))),
                _ = has_started => None,
                failure = denied(locker, &task.name) => Some(failure),
                () = wait.expired_without_quorum(locker) => Some(no_quorum(locker, &task.name, &node_states(locker))),
            }
        };
        let body = async |lock: &mut LockGuard| {
            drop(started);
            let mut signals = shared.lock().await;
            let job = begun.insert(Job::start(task, lock, None, None)?);
            let end = job.ended(Some(lock), &mut signals).await;
            if end == End::Exited(0) { Ok(()) } else { Err(end) }
        };
        let result = tokio::select! {
            biased;
            result = locker.retry_once_per(&task.name, period, waited, body) => result,
            Some(failure) = interrupted => return Err(failure),
        };
        let end = match result {
            Ok(Once::Ran(())) => End::Exited(0),
            Ok(Once::AlreadyRan) => {
                let cooldown: Option<Duration> =
                    locker.completion_ttl(&task.name).await.unwrap_or(None);
                report_skip(&task.name, period, cooldown.unwrap_or_default());
                End::Exited(0)
            }
            Ok(Once::Running) => return Err(self.held(Mode::Exclusive).await),
            Err(OnceError::Body(end)) => end,
            Err(OnceError::Acquire(error)) => {
                return Err(self.not_acquired(&name_the_flag(error), Mode::Exclusive).await);
            }
            Err(OnceError::NotRemembered { .. }) => {
                note(
                    "the command succeeded, but may run again because too few servers stored its completion record",
                );
                End::Exited(0)
            }
            // The loss was detected during the run or by the release.
            Err(_) => End::Lost,
        };
        if end == End::Lost {
            if let Some(job) = &mut begun {
                job.ended(None, signals).await;
            }
            note(&terminated(&task.name));
        }
        released_late(locker, signals).await;
        Ok(end)
    }
}

/// Replaces the library's name for the period with the flag that set it.
fn name_the_flag(mut error: AcquireError) -> AcquireError {
    if let AcquireError::Options(
        OptionsError::Zero { name } | OptionsError::TooShort { name, .. },
    ) = &mut error
    {
        if *name == "period" {
            *name = "--once-per";
        }
    }
    error
}
