//! Supervises the running command, forwarding signals to it and lock updates to its watcher.

use std::{ffi::OsStr, io, process::ExitStatus, time::Duration};

use quorumlock::{FencingToken, LockGuard};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpgid};
use tokio::{
    process::{Child, Command},
    time::sleep,
};

use crate::{
    args::Task,
    clock,
    failure::note,
    limits::{End, part},
    signals::{self, Signals},
    terminal,
    watcher_handle::Watched,
};

#[derive(Debug)]
pub(crate) struct Job {
    command: Child,
    watched: Watched,
    ttl: Duration,
    /// The validity deadline last sent to the watcher.
    until: Duration,
    is_lost: bool,
    status: Option<ExitStatus>,
}

impl Job {
    /// Starts the command in a new process group.
    pub(crate) async fn start(
        task: &Task,
        lock: &LockGuard,
        token: Option<FencingToken>,
    ) -> Result<Self, End> {
        let until = end_of(lock);
        let watched = Watched::start(task.ttl, until).await;
        let mut watched = watched.map_err(|error| not_started("the watcher process", &error))?;
        // Fails harmlessly if there is no terminal.
        terminal::hand_over(watched.group).ok();
        let mut command = Command::new(&task.program);
        command.args(&task.arguments).env("QUORUMLOCK_NAME", &task.name);
        match token {
            Some(token) => command.env("QUORUMLOCK_TOKEN", token.to_string()),
            None => command.env_remove("QUORUMLOCK_TOKEN"),
        };
        // Fails if the lock has expired in the meantime and the watcher has terminated the group.
        match command.process_group(Pid::as_raw(Some(watched.group))).spawn() {
            Ok(command) => {
                let (ttl, is_lost, status) = (task.ttl, false, None);
                Ok(Self { command, watched, ttl, until, is_lost, status })
            }
            Err(error) => {
                watched.send("ended");
                watched.ended().await;
                let is_over = lock.is_lost();
                Err(if is_over { End::Lost } else { not_started(&task.program, &error) })
            }
        }
    }

    /// Waits until all of the command's processes have exited. Terminates them if `lock` is `None`.
    ///
    /// Cancel safe: the command keeps running, and a later call can wait for it.
    pub(crate) async fn ended(&mut self, lock: Option<&LockGuard>, signals: &mut Signals) -> End {
        let was_stopped = loop {
            tokio::select! {
                biased;
                status = self.command.wait(), if self.status.is_none() => {
                    // Nothing else reaps this child, so the wait cannot fail.
                    self.status = Some(status.unwrap_or_default());
                    self.watched.send("ended");
                }
                was_stopped = self.watched.ended() => break was_stopped,
                () = async { if let Some(lock) = lock { lock.lost().await } }, if !self.is_lost => {
                    self.is_lost = true;
                    self.watched.send("lost");
                }
                signal = signals.next() => self.forward(signal),
                () = sleep(clock::POLL_INTERVAL.min(part(self.ttl, 20))) => self.poll_lock(lock),
            }
        };
        let status = self.status.filter(|_| !was_stopped);
        if self.status.is_none() {
            if !was_stopped {
                note("the command's watcher process was killed");
                self.watched.signal(Signal::KILL);
            }
            self.status = self.command.wait().await.ok();
        }
        status.map_or(End::Lost, End::of)
    }

    fn forward(&self, signal: Signal) {
        let command = self.command.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        match command {
            Some(command) if !signals::is_for_group(signal) => drop(kill_process(command, signal)),
            _ => self.watched.signal(signal),
        }
    }

    /// Forwards renewals to the watcher and reaps orphans.
    fn poll_lock(&mut self, lock: Option<&LockGuard>) {
        let until = lock.filter(|lock| !lock.is_lost()).map_or(Duration::ZERO, end_of);
        if until > self.until.saturating_add(part(self.ttl, 20)) {
            self.until = until;
            self.watched.send(&format!("until {}", until.as_nanos()));
        }
        if self.status.is_some() && getpid().is_init() {
            // As PID 1 in a container, this process inherits the command's orphans.
            while let Ok(Some(_)) = waitpgid(self.watched.group, WaitOptions::NOHANG) {}
        }
    }
}

fn not_started(what: impl AsRef<OsStr>, error: &io::Error) -> End {
    note(&format!("{}: {error}", what.as_ref().to_string_lossy()));
    End::NotStarted { is_missing: error.kind() == io::ErrorKind::NotFound }
}

/// Returns the validity deadline on the system clock. Reading the clock first means that any delay
/// makes the deadline earlier.
fn end_of(lock: &LockGuard) -> Duration {
    let now = clock::now();
    now.saturating_add(lock.remaining())
}
