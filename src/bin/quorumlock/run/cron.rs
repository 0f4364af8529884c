//! `quorumlock cron`: runs a command on a schedule, on one of several machines.

use std::{
    pin::pin,
    time::{Duration, SystemTime},
};

use futures::FutureExt;
use quorumlock::{AcquireError, FencedGuard, Locker, Schedule};
use tokio::sync::{Mutex, Notify};

use super::{mode::Mode, nesting::Claimant, outage, preview, session::Session};
use crate::{
    args::{Cron, Task},
    exit::End,
    output::failure::{Failure, note},
    process::{Exports, Grant, Job, Signals, Witness, check_command},
    run::wait::Wait,
    settings::servers::Fleet,
};

/// Why scheduling has stopped.
enum Stop {
    Signalled(End),
    NotConnected(Failure),
    SchedulerFailed(AcquireError),
}

/// Why a run has failed.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
struct FailedRun {
    cause: String,
    /// Whether the command itself has finished, so that a retry would repeat its effects.
    is_final: bool,
}

/// Runs until a signal arrives.
pub(crate) async fn cron(fleet: &Fleet, cron: Cron) -> Result<End, Failure> {
    let schedule = preview::schedule(&cron)?;
    let next_run = preview::next_run(&cron, &schedule)?;
    let task = Task { hold: cron.hold, name: cron.name, command: cron.command };
    check_command(&task.command)?;

    let wait = Wait::up_to(Duration::MAX);
    let mut session = Session::open(fleet, &task, 0, wait)?;
    note(&next_run);
    let witness = cron.drain.map(|_| Witness::start(&task.command)).transpose();
    let witness = witness.map_err(|error| {
        Failure::new(
            End::NotStarted { is_missing: false },
            &format!("cannot start the process for --drain: {error}"),
        )
    })?;
    let state = Mutex::new(State { signals: &mut session.signals, job: None, witness });
    let runner = Runner {
        task: &task,
        locker: &session.locker,
        claimant: &session.claimant,
        drain: cron.drain,
        state,
        due: Notify::new(),
    };
    let stop = tokio::select! {
        biased;
        stop = runner.run_scheduler(fleet, &session.locker, schedule, wait) => stop,
        end = runner.between_runs() => Stop::Signalled(end),
    };

    let end = match stop {
        Stop::Signalled(end) => Ok(end),
        Stop::NotConnected(failure) => Err(failure),
        Stop::SchedulerFailed(error) => Err(session.not_acquired(&error, Mode::Exclusive).await),
    };
    // Unlike `Session::end`, this leaves time to write the last run's completion record.
    session.locker.shutdown().await;
    session.end(end).await
}

struct Runner<'a> {
    task: &'a Task,
    locker: &'a Locker,
    claimant: &'a Claimant,
    drain: Option<Duration>,
    /// Held by `run` and `between_runs` in turn.
    state: Mutex<State<'a>>,
    /// Makes `between_runs` release the state.
    due: Notify,
}

struct State<'a> {
    signals: &'a mut Signals,
    /// The running command. It is stored here because a lost lock cancels `run`.
    job: Option<Job>,
    /// Exists with `--drain`, which withholds signals from the command.
    witness: Option<Witness>,
}

impl Runner<'_> {
    /// Calls [`run`](Self::run) at each scheduled time. Only resolves after a permanent error.
    async fn run_scheduler(
        &self,
        fleet: &Fleet,
        locker: &Locker,
        schedule: Schedule,
        wait: Wait,
    ) -> Stop {
        let job = async |lock: &FencedGuard, at: SystemTime| self.run(lock, at).await;
        let is_final = |failed: &FailedRun| failed.is_final;
        let mut scheduler =
            pin!(locker.schedule_with_final_errors(&self.task.name, schedule, is_final, job));

        // A new job's times count from the first poll, which must therefore precede the wait for the servers.
        if let Some(Err(error)) = scheduler.as_mut().now_or_never() {
            return Stop::SchedulerFailed(error);
        }
        if let Err(failure) = wait.connected(fleet, locker).await {
            return Stop::NotConnected(failure);
        }

        tokio::select! {
            Err(error) = scheduler => Stop::SchedulerFailed(error),
            never = outage::report_nodes(locker) => never,
        }
    }

    /// Runs the command for the scheduled time `at`. Returns the cause of a failure, which the
    /// scheduler logs.
    async fn run(&self, lock: &FencedGuard, at: SystemTime) -> Result<(), FailedRun> {
        // Notify `between_runs` to unlock `self.state`, which it holds while no command runs.
        self.due.notify_one();
        let State { signals, job: slot, witness } = &mut *self.state.lock().await;

        let at = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        // The job is stored in the shared state, because a lost lock cancels this future while the
        // command is still running.
        let exports = Exports {
            grant: Grant::Token(lock.token()),
            claim: self.claimant.claim(lock),
            scheduled_at: Some(at),
        };
        let end = match Job::start(self.task, self.locker, lock, exports) {
            Ok(job) => slot.insert(job.with_drain(self.drain)).ended(Some(lock), signals).await,
            Err(end) => end,
        };
        let job = slot.take();

        if let Some(signal) = job.as_ref().and_then(|job| job.interruption(signals)) {
            let was_withheld = match witness {
                Some(witness) => witness.is_alive().await,
                None => false,
            };
            if !was_withheld {
                let cause = format!(
                    "the command may not have finished, because of signal {}",
                    signal.as_raw()
                );
                return Err(FailedRun { cause, is_final: false });
            }
        }
        if end == End::Exited(0) {
            return Ok(());
        }
        let cause = Self::failure_cause(end, job.as_ref());
        Err(FailedRun { cause, is_final: end == End::Abandoned })
    }

    fn failure_cause(end: End, job: Option<&Job>) -> String {
        match end {
            End::Lost if job.is_some_and(Job::is_drain_over) => {
                "terminated the command because it did not finish while draining".to_owned()
            }
            End::Lost => job.map_or_default(Job::explain_loss),
            End::MaxHold => {
                "terminated the command because it ran for longer than --max-hold".to_owned()
            }
            End::Abandoned => {
                "terminated background processes that outlived the command".to_owned()
            }
            End::Signalled(signal) => format!("the command was terminated by signal {signal}"),
            End::Interrupted => "the command was interrupted by SIGINT".to_owned(),
            End::NotStarted { is_missing: true } => "the command was not found".to_owned(),
            End::NotStarted { is_missing: false } => "the command could not be executed".to_owned(),
            End::Exited(_) | End::Held(_) | End::NoQuorum | End::Usage | End::Unwritten => {
                format!("the command failed with status {}", end.status())
            }
        }
    }

    /// Terminates cancelled runs. Resolves after a signal, once no command is running.
    async fn between_runs(&self) -> End {
        loop {
            let State { signals, job: slot, .. } = &mut *self.state.lock().await;
            if let Some(mut cancelled) = slot.take() {
                cancelled.ended(None, signals).await;
            }
            if let Some(signal) = signals.ending() {
                return End::by(signal);
            }

            tokio::select! {
                biased;
                signal = signals.next() => return End::by(signal),
                () = self.due.notified() => {}
            }
        }
    }
}
