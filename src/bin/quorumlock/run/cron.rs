//! `quorumlock cron`: runs a command on a schedule, on one of several machines.

use std::{
    pin::pin,
    time::{Duration, SystemTime},
};

use futures::FutureExt;
use quorumlock::{FencedGuard, Schedule};
use tokio::sync::{Mutex, Notify};

use super::{messages::terminated, mode::Mode, outages, session::Session};
use crate::{
    args::{Cron, Task},
    exit::End,
    output::failure::Failure,
    process::{Job, Signals, check_command},
    run::wait::Wait,
    settings::servers::Fleet,
};

/// Runs until a signal arrives.
pub(crate) async fn cron(fleet: &Fleet, cron: Cron) -> Result<End, Failure> {
    let schedule = schedule(&cron)?;
    let task = Task { hold: cron.hold, name: cron.name, command: cron.command };
    check_command(&task.command)?;
    let wait = Wait::up_to(Duration::MAX);
    let mut session = Session::open(fleet, &task, 0, wait)?;
    let state = Mutex::new((&mut session.signals, None));
    let runner = Runner { task: &task, drain: cron.drain, state, due: Notify::new() };
    let job = async |lock: &FencedGuard, at: SystemTime| runner.run(lock, at).await;
    let locker = &session.locker;
    let scheduler = async {
        let mut scheduler = pin!(locker.schedule(&task.name, schedule, job));
        // A new job's times count from the first poll, which must therefore precede the wait for the servers.
        if let Some(Err(error)) = scheduler.as_mut().now_or_never() {
            return Ok(error);
        }
        wait.connected(fleet, locker).await?;
        tokio::select! {
            Err(error) = scheduler => Ok(error),
            never = outages::report(locker) => never,
        }
    };
    let result = tokio::select! {
        biased;
        stopped = scheduler => Err(stopped),
        end = runner.between_runs() => Ok(end),
    };
    let end = match result {
        Ok(end) => Ok(end),
        Err(Ok(error)) => Err(session.not_acquired(&error, Mode::Exclusive).await),
        Err(Err(failure)) => Err(failure),
    };
    // Unlike `Session::end`, this leaves time to write the last run's completion record.
    session.locker.shutdown().await;
    session.end(end).await
}

pub(super) fn schedule(cron: &Cron) -> Result<Schedule, Failure> {
    let schedule = Schedule::cron(cron.expression(), &cron.tz)
        .map_err(|error| Failure::new(End::Usage, &error))?;
    let schedule = schedule.catch_up(cron.catch_up).attempts(cron.attempts);
    Ok(cron.total_attempts.into_iter().fold(schedule, Schedule::total_attempts))
}

struct Runner<'a> {
    task: &'a Task,
    drain: Option<Duration>,
    /// Held by `run` and `between_runs` in turn. The job is stored here because a lost lock cancels `run`.
    state: Mutex<(&'a mut Signals, Option<Job>)>,
    /// Makes `between_runs` release the state.
    due: Notify,
}

impl Runner<'_> {
    /// The scheduler logs the error.
    async fn run(&self, lock: &FencedGuard, at: SystemTime) -> Result<(), String> {
        self.due.notify_one();
        let (signals, slot) = &mut *self.state.lock().await;
        let at = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let end = match Job::start(self.task, lock, Some(lock.token()), Some(at)) {
            Ok(job) => slot.insert(job.with_drain(self.drain)).ended(Some(lock), signals).await,
            Err(end) => end,
        };
        let is_drain_over = slot.take().is_some_and(|job| job.is_drain_over());
        if end == End::Exited(0) {
            return Ok(());
        }
        Err(match end {
            End::Lost if is_drain_over => {
                "terminated the command because it did not finish while draining".to_owned()
            }
            End::Lost => terminated(&self.task.name),
            End::MaxHold => {
                "terminated the command because it ran for longer than --max-hold".to_owned()
            }
            End::Signalled(signal) => format!("the command was terminated by signal {signal}"),
            End::Interrupted => "the command was interrupted by SIGINT".to_owned(),
            End::NotStarted { is_missing: true } => "the command was not found".to_owned(),
            End::NotStarted { is_missing: false } => "the command could not be executed".to_owned(),
            End::Exited(_) | End::Held(_) | End::NoQuorum | End::Usage | End::Unwritten => {
                format!("the command failed with status {}", end.status())
            }
        })
    }

    /// Terminates cancelled runs. Resolves after a signal, once no command is running.
    async fn between_runs(&self) -> End {
        loop {
            let (signals, slot) = &mut *self.state.lock().await;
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
