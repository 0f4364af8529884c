//! `quorumlock run` and `quorumlock lead`: acquire the lock, run the command and release the lock.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use quorumlock::{
    AcquireError, FencingToken, LockGuard, LockOptions, Locker, LockerBuilder, Once, OnceError,
};
use tokio::{
    sync::{Mutex, oneshot},
    time::{sleep, timeout},
};

use crate::{
    args::{Run, Task},
    failure::{Failure, note},
    job::Job,
    limits::{End, part},
    servers::Fleet,
    show::printable,
    signals::Signals,
    wait::{Wait, finish_handshake, no_quorum, node_states},
};

/// How long to wait at exit for the remaining nodes to confirm releases.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a command once.
pub(crate) async fn run(fleet: &Fleet, run: &Run) -> Result<End, Failure> {
    let wait: Wait =
        if run.no_wait { Wait::none() } else { Wait::up_to(run.wait.unwrap_or(Duration::MAX)) };
    let max_hold = run.max_hold.unwrap_or(Duration::MAX);
    let mut session = Session::begin(fleet, &run.task, run.conflict_exit_code, |builder| {
        builder.max_hold(max_hold).wait(wait.for_lock()).connect_timeout(wait.for_connect())
    })
    .await?;
    let end = match run.once_per {
        Some(period) => session.once_per(period, wait).await,
        None => session.locked(wait, run.permits).await,
    };
    session.end().await;
    end
}

/// Runs the command during each term as leader, until it exits on its own.
pub(crate) async fn lead(fleet: &Fleet, task: &Task) -> Result<End, Failure> {
    let mut session = Session::begin(fleet, task, 0, |builder| builder).await?;
    loop {
        let end = session.locked(Wait::up_to(Duration::MAX), None).await;
        if !matches!(end, Ok(End::Lost)) || session.signals.ending.is_some() {
            session.end().await;
            return end;
        }
    }
}

/// How often `--once-per` retries while the job is running elsewhere or there is no quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct Session<'a> {
    locker: Locker,
    signals: Signals,
    task: &'a Task,
    /// The exit status if the lock is already held.
    held: u8,
}

impl<'a> Session<'a> {
    async fn begin(
        fleet: &Fleet,
        task: &'a Task,
        held: u8,
        options: impl Fn(LockerBuilder) -> LockerBuilder,
    ) -> Result<Self, Failure> {
        let mut signals = Signals::listen().map_err(|error| Failure::new(End::Usage, &error))?;
        // A new process on a busy machine is slow. The command gets SIGTERM with a quarter of the TTL left, so renewal
        // starts early enough to retry after a stall of a third.
        let set = |builder: LockerBuilder| {
            builder.ttl(task.ttl).node_timeout(part(task.ttl, 10)).renew_every(part(task.ttl, 4))
        };
        let connect = async {
            let locker: Locker = fleet.connect_with(|builder| options(set(builder))).await?;
            finish_handshake(&locker).await;
            Ok::<Locker, Failure>(locker)
        };
        let locker = tokio::select! {
            locker = connect => locker?,
            signal = signals.next() => return Err(Failure::silent(End::by(signal))),
        };
        if task.ttl > DEFAULT_TTL && fleet.max_ttl.is_none() {
            note_if_interactive(LONG_TTL);
        }
        Ok(Self { locker, signals, task, held })
    }

    async fn end(self) {
        timeout(SHUTDOWN_TIMEOUT, self.locker.shutdown()).await.ok();
    }

    /// Runs the command under the lock or a semaphore permit.
    async fn locked(&mut self, wait: Wait, permits: Option<usize>) -> Result<End, Failure> {
        let Self { locker, signals, task, .. } = self;
        let acquire = async || -> Result<(LockGuard, Option<FencingToken>), AcquireError> {
            if let Some(permits) = permits {
                // The client's own wait does not account for the time spent connecting.
                let left: Duration = wait.for_lock();
                if !left.is_zero() {
                    if let Ok(permit) = timeout(left, locker.permit(&task.name, permits)).await {
                        return Ok((permit?, None));
                    }
                }
                return Ok((locker.try_permit(&task.name, permits).await?, None));
            }
            let options = LockOptions::new().wait_timeout(wait.for_lock());
            let lock = locker.acquire_fenced_with(&task.name, options).await?;
            let token = lock.token();
            Ok((LockGuard::from(lock), Some(token)))
        };
        let acquired = async {
            match acquire().await {
                Err(error) if error.is_no_quorum() && !wait.for_quarantine().is_zero() => {
                    locker.wait_until_ready().await?;
                    acquire().await
                }
                result => result,
            }
        };
        let lock = tokio::select! {
            lock = acquired => lock,
            signal = signals.next() => return Err(Failure::silent(End::by(signal))),
            never = report_waiting(locker, &task.name) => never,
        };
        let (lock, token) = match lock {
            Ok(lock) => lock,
            Err(error) => return Err(self.not_acquired(&error).await),
        };
        let end = match Job::start(task, &lock, token).await {
            Ok(mut job) => job.ended(Some(&lock), signals).await,
            Err(end) => end,
        };
        match lock.release().await {
            _ if end == End::Lost => note(ENDED),
            // The release may reveal a loss that went undetected while the command ran.
            Err(error) => {
                note(&error.to_string());
                return Ok(if error.is_lost() { End::Lost } else { end });
            }
            Ok(()) => {}
        }
        Ok(end)
    }

    /// Runs the command unless it has succeeded in this period. Waits for a concurrent run, because
    /// that run may fail.
    async fn once_per(&mut self, period: Duration, wait: Wait) -> Result<End, Failure> {
        let mut is_announced: bool = false;
        loop {
            let end = self.once_now(period, wait).await;
            let may_pass = |failure: &Failure| matches!(failure.end, End::Held(_) | End::NoQuorum);
            let left = wait.for_lock();
            if left.is_zero() || !end.as_ref().is_err_and(may_pass) {
                return end;
            }
            if !std::mem::replace(&mut is_announced, true) {
                note_if_interactive(&format!("waiting for {}", self.task.name));
            }
            tokio::select! {
                () = sleep(left.min(RETRY_INTERVAL)) => {}
                signal = self.signals.next() => return Err(Failure::silent(End::by(signal))),
            }
        }
    }

    async fn once_now(&mut self, period: Duration, wait: Wait) -> Result<End, Failure> {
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
                () = wait.expired_without_quorum(locker) => Some(no_quorum(locker, &task.name, &node_states(locker))),
            }
        };
        let body = async |lock: &mut LockGuard| {
            drop(started);
            let mut signals = shared.lock().await;
            let job = begun.insert(Job::start(task, lock, None).await?);
            let end = job.ended(Some(lock), &mut signals).await;
            if end == End::Exited(0) { Ok(()) } else { Err(end) }
        };
        let result = tokio::select! {
            biased;
            result = locker.once_per(&task.name, period, body) => result,
            Some(failure) = interrupted => return Err(failure),
        };
        let end = match result {
            Ok(Once::Ran(())) => End::Exited(0),
            Ok(Once::AlreadyRan) => {
                note_if_interactive(&format!(
                    "skipping {:?}: it has already run in this period",
                    task.name
                ));
                End::Exited(0)
            }
            Ok(Once::Running) => return Err(self.held().await),
            Err(OnceError::Body(end)) => end,
            Err(OnceError::Acquire(error)) => return Err(self.not_acquired(&error).await),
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
            note(ENDED);
        }
        Ok(end)
    }

    async fn not_acquired(&self, error: &AcquireError) -> Failure {
        if error.is_contended() {
            return self.held().await;
        }
        if let AcquireError::NoQuorum(attempt) = error {
            return no_quorum(&self.locker, &self.task.name, &attempt.nodes.to_string());
        }
        let is_usage = matches!(error, AcquireError::Options(_));
        Failure::new(if is_usage { End::Usage } else { End::NoQuorum }, error)
    }

    async fn held(&self) -> Failure {
        // With `-E 0`, contention is expected and needs no message.
        if self.held == 0 {
            return Failure::silent(End::Held(0));
        }
        let holder = holder_suffix(&self.locker, &self.task.name).await;
        Failure::new(
            End::Held(self.held),
            &format!("cannot acquire {:?}: it is locked{holder}", self.task.name),
        )
    }
}

/// Prints the reason for the wait after one second. Never resolves.
async fn report_waiting<T>(locker: &Locker, name: &str) -> T {
    sleep(Duration::from_secs(1)).await;
    if locker.is_ready() {
        note_if_interactive(&format!("waiting for {name}{}", holder_suffix(locker, name).await));
    } else {
        note_if_interactive(&format!("waiting for a quorum [{}]", node_states(locker)));
    }
    std::future::pending().await
}

/// Returns a message suffix that names the holder, or an empty string if it is unknown.
async fn holder_suffix(locker: &Locker, name: &str) -> String {
    let holder = locker.holder(name).await.ok().flatten();
    holder.map_or(String::new(), |holder| format!(" (held by {})", printable(holder.identity())))
}

const DEFAULT_TTL: Duration = Duration::from_secs(10);
const LONG_TTL: &str = "with a --ttl above 10s, set max_ttl in the config file and in every program that uses these \
    servers, or a restart can allow two holders. From now on, restarted servers are quarantined for this TTL. \
    The lock is renewed automatically, so the command can run longer than the TTL";

const ENDED: &str = "terminated the command because the lock was lost or about to expire";

/// Prints a message only if stderr is a terminal, to keep logs quiet.
fn note_if_interactive(text: &str) {
    if io::stderr().is_terminal() {
        note(text);
    }
}
