//! `quorumlock run --once-per`: skips a command that has already succeeded.

use std::time::Duration;

use quorumlock::{AcquireError, LockGuard, LockOptions, Locker, Once, OnceError, OptionsError};
use tokio::{
    sync::{Mutex, oneshot},
    time::sleep,
};

use super::{
    messages::{announce_wait, report_job_wait, report_skip},
    mode::Mode,
    session::Session,
    wait::{Wait, denied, is_denied, no_quorum, node_states, wait_for_late_release},
};
use crate::{
    clock,
    exit::End,
    output::{
        failure::{Failure, note},
        verbose::note_progress,
    },
    process::{Exports, Grant, Job, Signals},
};

/// How often `--once-per` retries while the job is running elsewhere or there is no quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The library's result for one attempt. If the command failed, the error holds its `End`.
type OnceResult = Result<Once<End>, OnceError<End, End>>;

impl Session<'_> {
    /// Runs the command unless it has succeeded in this period. Waits for a concurrent run, because
    /// that run may fail.
    pub(super) async fn once_per(&mut self, period: Duration, wait: Wait) -> Result<End, Failure> {
        let called = clock::now();
        self.check_nesting(wait, Mode::Exclusive).await?;

        let mut was_ready = None;
        // The time since `called`, updated after each wait. If another run has succeeded in that time,
        // the next attempt skips the command, even if `period` has already passed.
        let mut waited = Duration::ZERO;
        loop {
            let end = self.attempt_once(period, wait, waited).await;
            let is_unavailable = matches!(end, Err(Failure { end: End::NoQuorum, .. }));

            // A busy SQLite file has its own deadline, so it is retried even if `wait` allows no wait
            // for the lock.
            let busy_pause =
                async { is_unavailable && wait.pause_for_busy_retry(&self.locker).await };
            let should_retry_busy_file = unless_signalled(busy_pause, &mut self.signals).await?;
            if should_retry_busy_file {
                continue;
            }

            // Otherwise, retry only a held lock or an outage, and only while time is left.
            let left = wait.for_lock();
            if left.is_zero() || self.is_final(&end) {
                return end;
            }

            let is_ready = self.locker.is_ready();
            if was_ready.replace(is_ready) != Some(is_ready) {
                announce_wait(&self.locker, &self.task.name, Mode::Exclusive, note_progress).await;
            }
            tokio::select! {
                () = sleep(left.min(RETRY_INTERVAL)) => {}
                signal = self.signals.next() => return Err(Failure::silent(End::by(signal))),
            }
            waited = clock::now().saturating_sub(called);
        }
    }

    /// Returns whether the result of an attempt is final. Only a held lock or an outage is temporary.
    fn is_final(&self, end: &Result<End, Failure>) -> bool {
        // A missing etcd permission also appears as `NoQuorum`, but waiting does not fix it.
        if is_denied(&self.locker) {
            return true;
        }
        let is_temporary = matches!(end, Err(Failure { end: End::Held(_) | End::NoQuorum, .. }));
        !is_temporary
    }

    /// Makes one attempt to run the command. `waited` is the time since the first attempt. If a run
    /// has succeeded in that time, the command is skipped even if the period has ended.
    async fn attempt_once(
        &mut self,
        period: Duration,
        wait: Wait,
        waited: Duration,
    ) -> Result<End, Failure> {
        // Losing the lock ends the attempt while the command is still running. Its handle is kept
        // here, so that the command can then be terminated.
        let mut started_job = None;
        let result = self.run_if_due(period, wait, waited, &mut started_job).await?;

        let end = self.once_outcome(result, period).await?;
        if end == End::Lost {
            if let Some(job) = &mut started_job {
                // Without a lock, `ended` terminates the command and waits for it to exit.
                job.ended(None, &mut self.signals).await;
                note(&job.explain_loss());
            } else {
                let name = &self.task.name;
                note(&format!(
                    "the lock {name:?} was lost before the command started; run it again"
                ));
            }
        }
        // On a busy SQLite file, the release may still be pending.
        wait_for_late_release(&self.locker, &mut self.signals).await;
        Ok(end)
    }

    /// Passes the command to the library, which runs it under the lock if it is due. Stores the
    /// command's handle in `started_job` when it starts, and returns the library's result.
    ///
    /// Fails if a signal, a missing permission or an outage aborts the attempt before that start.
    async fn run_if_due(
        &mut self,
        period: Duration,
        wait: Wait,
        waited: Duration,
        started_job: &mut Option<Job>,
    ) -> Result<OnceResult, Failure> {
        let Self { locker, signals, task, outage, claimant, .. } = self;
        // The library waits for readers, and must not start the full wait again in each attempt.
        let locker = &locker.with_options(LockOptions::new().wait_timeout(wait.for_lock()));
        // The two futures below need the signals one after the other, so they share a mutex.
        let shared_signals = Mutex::new(&mut *signals);
        // Nothing is sent on this channel. Dropping the sender announces the command's start.
        let (start_sender, command_starts) = oneshot::channel::<()>();

        // Before the command starts, a signal aborts the attempt. At the start, this future
        // returns `None` and unlocks the signals.
        let aborted = async {
            let mut signals = shared_signals.lock().await;
            tokio::select! {
                reason = abort_reason(locker, &task.name, wait, &mut signals, command_starts) => reason,
                never = report_job_wait(locker, &task.name) => never,
                never = outage.report(locker, &task.name) => never,
            }
        };

        // From then on, signals are forwarded to the command.
        let run_command = async |lock: &mut LockGuard| {
            drop(start_sender);
            let mut signals = shared_signals.lock().await;
            let exports =
                Exports { grant: Grant::Unfenced, claim: claimant.claim(lock), scheduled_at: None };
            let job = started_job.insert(Job::start(task, locker, lock, exports)?);
            let end = job.ended(Some(lock), &mut signals).await;
            match job.interruption(&mut signals) {
                Some(signal) => Err(End::by(signal)),
                // As in `cron`, a command that has finished is not repeated for its background processes.
                None if matches!(end, End::Exited(0) | End::Abandoned) => Ok(end),
                None => Err(end),
            }
        };

        tokio::select! {
            biased;
            result = locker.retry_once_per(&task.name, period, waited, run_command) => Ok(result),
            Some(failure) = aborted => Err(failure),
        }
    }

    /// Converts the result of an attempt, and reports a skip or a missing completion record.
    async fn once_outcome(&self, result: OnceResult, period: Duration) -> Result<End, Failure> {
        let Self { locker, task, .. } = self;
        let end = match result {
            Ok(Once::AlreadyRan) => {
                let cooldown = locker.completion_ttl(&task.name).await.unwrap_or(None);
                report_skip(&task.name, period, cooldown.unwrap_or_default());
                End::Exited(0)
            }
            Ok(Once::Running) => return Err(self.held(Mode::Exclusive).await),
            Ok(Once::Ran(end)) | Err(OnceError::Body(end)) => end,
            Err(OnceError::Acquire(error)) => {
                return Err(self.not_acquired(&name_the_flag(error), Mode::Exclusive).await);
            }
            Err(OnceError::NotRemembered { value: end, .. }) => {
                note(
                    "the command succeeded, but may run again because too few servers stored its completion record",
                );
                end
            }
            // The loss was detected during the run or by the release.
            Err(_) => End::Lost,
        };
        Ok(end)
    }
}

/// Returns the output of `work`, or fails silently if a signal arrives first.
async fn unless_signalled<T>(
    work: impl Future<Output = T>,
    signals: &mut Signals,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        output = work => Ok(output),
        signal = signals.next() => Err(Failure::silent(End::by(signal))),
    }
}

/// Waits for a reason to abort an attempt. Returns `None` if the command starts first.
async fn abort_reason(
    locker: &Locker,
    name: &str,
    wait: Wait,
    signals: &mut Signals,
    command_starts: oneshot::Receiver<()>,
) -> Option<Failure> {
    tokio::select! {
        biased;
        signal = signals.next() => Some(Failure::silent(End::by(signal))),
        _ = command_starts => None,
        failure = denied(locker, name) => Some(failure),
        () = wait.expired_without_quorum(locker) => {
            Some(no_quorum(locker, name, &node_states(locker)))
        }
    }
}

/// Replaces the library's name for the period with the flag that set it.
fn name_the_flag(mut error: AcquireError) -> AcquireError {
    if let AcquireError::Options(OptionsError::Zero { name } | OptionsError::TooShort { name, .. }) =
        &mut error
        && *name == "period"
    {
        *name = "--once-per";
    }
    error
}
