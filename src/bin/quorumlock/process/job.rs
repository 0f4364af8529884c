//! Supervises the running command, forwarding signals and lock updates to its watcher.

use std::{process::Command, time::Duration};

use quorumlock::{FencingToken, LockGuard, Locker};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::{
    claims::Claim,
    deadlines::Limits,
    drain::Drain,
    protocol::{Report, Request},
    signals::{Received, Signals, TERMINATION_SIGNALS},
    trouble::Trouble,
    watcher_handle::Watched,
};
use crate::{
    args::Task,
    clock,
    duration::{self, part},
    exit::End,
    output::failure::note,
};

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Job {
    watched: Watched,
    locker: Locker,
    name: String,
    trouble: Trouble,
    ttl: Duration,
    /// The validity deadline last sent to the watcher.
    until: Duration,
    has_started: bool,
    is_lost: bool,
    was_watcher_killed: bool,
    /// Whether a signal must end this process even if the command outlives it and then loses the lock.
    is_stopping: bool,
    drain: Option<Drain>,
    end: Option<End>,
}

/// What an acquisition provides besides the lock.
#[derive(Clone, Copy)]
pub(crate) enum Grant {
    Unfenced,
    Token(FencingToken),
    /// Readers' tokens can be equal. A script that fences its writes must therefore not find one in
    /// the variable for a writer's token.
    SharedToken(FencingToken),
    /// The number of a semaphore's permit, from 1.
    Permit(usize),
}

/// What the command learns about its lock from the environment.
#[derive(Clone, Copy)]
pub(crate) struct Exports {
    pub(crate) grant: Grant,
    pub(crate) claim: Claim,
    /// The time of a cron occurrence, in Unix seconds.
    pub(crate) scheduled_at: Option<u64>,
}

impl Exports {
    const TOKEN: &str = "QUORUMLOCK_TOKEN";
    const SHARED_TOKEN: &str = "QUORUMLOCK_SHARED_TOKEN";
    const PERMIT: &str = "QUORUMLOCK_PERMIT";

    /// An inherited token or permit belongs to another lock, and is therefore removed.
    fn apply(self, command: &mut Command) {
        command.env_remove(Self::TOKEN).env_remove(Self::SHARED_TOKEN).env_remove(Self::PERMIT);
        match self.grant {
            Grant::Unfenced => &mut *command,
            Grant::Token(token) => command.env(Self::TOKEN, token.to_string()),
            Grant::SharedToken(token) => command.env(Self::SHARED_TOKEN, token.to_string()),
            Grant::Permit(permit) => command.env(Self::PERMIT, permit.to_string()),
        };
        if let Some(at) = self.scheduled_at {
            command.env("QUORUMLOCK_SCHEDULED_AT", at.to_string());
        }
    }
}

impl Job {
    /// Starts a watcher process, which runs the command and terminates it before `lock` expires.
    pub(crate) fn start(
        task: &Task,
        locker: &Locker,
        lock: &LockGuard,
        exports: Exports,
    ) -> Result<Self, End> {
        let ttl = task.hold.ttl;
        // When the lock's validity ends, on the system clock.
        let until = end_of(lock);
        let max_hold = task.hold.max_hold.unwrap_or(Duration::MAX);

        // The arguments of `quorumlock watch`, in nanoseconds.
        let times =
            [ttl, until, max_hold].map(|time| time.as_nanos().min(u64::MAX.into()).to_string());
        let configure = |watcher: &mut Command| {
            if task.hold.single_child {
                watcher.arg("--single-child");
            }
            watcher.args(times).arg(exports.claim.to_string()).arg("--").args(&task.command);
            watcher.env("QUORUMLOCK_NAME", &task.name);
            exports.apply(watcher);
        };
        let watched = Watched::start(configure).map_err(|error| {
            note(&format!("cannot start the watcher process: {error}"));
            End::NotStarted { is_missing: false }
        })?;

        Ok(Self {
            watched,
            locker: locker.clone(),
            name: task.name.clone(),
            trouble: Trouble::default(),
            ttl,
            until,
            has_started: false,
            is_lost: false,
            was_watcher_killed: false,
            is_stopping: false,
            drain: None,
            end: None,
        })
    }

    /// Withholds termination signals from the command, and terminates it `limit` after the first.
    pub(crate) fn with_drain(self, limit: Option<Duration>) -> Self {
        Self { drain: limit.map(|limit| Drain::Armed { limit }), ..self }
    }

    /// Whether a drain has ended. If that terminated the command, its outcome is [`End::Lost`].
    pub(crate) fn is_drain_over(&self) -> bool {
        self.drain == Some(Drain::Over)
    }

    /// Returns the termination signal that this process has received, if the command has exited with
    /// status 0. That status then does not prove that the command has finished its work.
    pub(crate) fn interruption(&self, signals: &mut Signals) -> Option<Signal> {
        signals.ending().filter(|_| matches!(self.end, Some(End::Exited(0) | End::Abandoned)))
    }

    /// Returns the message for the outcome [`End::Lost`].
    pub(crate) fn explain_loss(&self) -> String {
        if self.was_watcher_killed {
            return format!(
                "terminated the command, which could outlive the lock {:?} without its watcher",
                self.name
            );
        }
        let cause = self.trouble.cause(self.ttl);
        format!("terminated the command because the lock {:?} {cause}", self.name)
    }

    /// Waits until all of the command's processes have exited. Terminates them if `lock` is `None`.
    ///
    /// Cancel safe: the command keeps running, and a later call can wait for it.
    pub(crate) async fn ended(&mut self, lock: Option<&LockGuard>, signals: &mut Signals) -> End {
        self.supervise(lock, signals).await;

        let Some(end) = self.end else { return self.watcher_killed(signals).await };
        self.watched.reap();
        if end == End::MaxHold {
            note("terminated the command because it ran for longer than --max-hold");
        }
        // A command can survive a forwarded signal, for example by reloading, and lose its lock
        // later. That old signal must not stop the `lead` or `cron` loop. `is_stopping` marks the
        // exceptions, such as SIGTERM.
        if end == End::Lost && !self.is_stopping {
            signals.dismiss_received();
        }
        end
    }

    /// Handles the watcher's reports, changes of the lock, and signals, until the watcher exits.
    async fn supervise(&mut self, lock: Option<&LockGuard>, signals: &mut Signals) {
        loop {
            tokio::select! {
                biased;
                report = self.watched.receive() => match report {
                    Some(Report::Started) => self.has_started = true,
                    Some(Report::Note(text)) => note(&text),
                    Some(Report::Ended(end)) => self.end = Some(end),
                    // The watcher has exited.
                    None => break,
                },
                () = lost(lock), if !self.is_lost => {
                    self.is_lost = true;
                    self.trouble.lost(self.is_termination_due());
                    self.watched.send(Request::Lost);
                }
                received = signals.receive() => self.handle(received),
                // Wakes the loop for the two polls below.
                () = sleep(clock::POLL_INTERVAL.min(part(self.ttl, 20))) => {}
            }
            self.poll_lock(lock);
            self.poll_drain();
        }
    }

    /// Cleans up after a watcher that exited without reporting an outcome.
    async fn watcher_killed(&mut self, signals: &mut Signals) -> End {
        timeout(self.ttl, self.watched.kill_orphans()).await.ok();

        let end = match signals.ending() {
            // Ctrl-C can reach the watcher before it has installed its handlers.
            Some(signal) if !self.has_started => End::by(signal),
            _ => {
                note("the command's watcher process was killed");
                self.was_watcher_killed = true;
                End::Lost
            }
        };
        self.end = Some(end);
        end
    }

    /// Forwards a signal to the command, unless it starts or ends a drain.
    fn handle(&mut self, Received { signal, is_from_terminal }: Received) {
        if TERMINATION_SIGNALS.contains(&signal) {
            let now = clock::now();
            if self.is_stop_request(signal, now) {
                self.is_stopping = true;
            }

            if let Some(drain) = &mut self.drain {
                if let Drain::Armed { limit } = *drain {
                    let limit = duration::format(limit);
                    note(&format!(
                        "draining: waiting up to {limit} for the command; a second signal terminates it"
                    ));
                }
                *drain = drain.signalled(now);
                return;
            }
        }

        self.watched.send(Request::Forward {
            signal: signal.as_raw(),
            is_from_terminal: is_from_terminal && self.has_started,
        });
    }

    /// Whether a termination signal must stop this process, even if the command survives it.
    ///
    /// Only SIGTERM always does, because commands also use the others to reload or to dump their state.
    fn is_stop_request(&self, signal: Signal, now: Duration) -> bool {
        let is_terminating = self.is_lost || now >= Limits::new(self.ttl, self.until).term_at();
        signal == Signal::TERM || self.drain.is_some() || is_terminating
    }

    /// Whether the watcher terminates the command for lack of a renewal.
    fn is_termination_due(&self) -> bool {
        clock::now() >= Limits::new(self.ttl, self.until).term_at()
    }

    /// Terminates the command as if its lock were lost, so that its exit status is disregarded.
    fn poll_drain(&mut self) {
        if self.drain.is_some_and(|drain| drain.has_expired(clock::now())) {
            self.drain = Some(Drain::Over);
            self.watched.send(Request::Lost);
        }
    }

    /// Forwards renewals to the watcher, and records what may prevent the next one.
    fn poll_lock(&mut self, lock: Option<&LockGuard>) {
        self.trouble.observe(&self.locker);

        let Some(lock) = lock.filter(|lock| !lock.is_lost()) else { return };
        let until = end_of(lock);
        if until > self.until.saturating_add(part(self.ttl, 20)) {
            self.trouble.renewed(self.is_termination_due());
            self.until = until;
            self.watched.send(Request::Renewed { until });
        }
    }
}

/// Resolves when the lock is lost, or immediately if there is none.
async fn lost(lock: Option<&LockGuard>) {
    if let Some(lock) = lock {
        lock.lost().await;
    }
}

/// Returns the validity deadline on the system clock. Reading the clock first means that any delay
/// makes the deadline earlier.
fn end_of(lock: &LockGuard) -> Duration {
    let now = clock::now();
    now.saturating_add(lock.remaining())
}
