//! `quorumlock run` and `quorumlock lead`: acquire the lock, run the command and release the lock.

use std::{env, time::Duration};

use quorumlock::{
    AcquireError, FencedGuard, FencingToken, LockGuard, LockOptions, Locker, LockerBuilder, Once,
    OnceError,
};
use rustix::{process::Signal, system::uname};
use tokio::{
    sync::{Mutex, oneshot},
    time::{sleep, timeout},
};

use crate::{
    args::{Run, Task},
    failure::{Failure, note, note_if_interactive},
    limits::{End, part},
    process::{Job, Signals, is_ancestor},
    servers::Fleet,
    wait::{Wait, no_quorum, node_states},
};

/// How long to wait at exit for the remaining nodes to confirm releases.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a command once.
pub(crate) async fn run(fleet: &Fleet, run: &Run) -> Result<End, Failure> {
    let wait: Wait = if run.no_wait {
        Wait::none()
    } else {
        run.wait.map_or(Wait::once_connected(), Wait::up_to)
    };
    let mut session = Session::begin(fleet, &run.task, run.conflict_exit_code, wait).await?;
    let end = match run.once_per {
        Some(period) => session.once_per(period, wait).await,
        None => session.locked(wait, Mode::of(run)).await,
    };
    session.end(end).await
}

/// Runs the command during each term as leader, until it exits on its own.
pub(crate) async fn lead(fleet: &Fleet, task: &Task) -> Result<End, Failure> {
    let mut session = Session::begin(fleet, task, 0, Wait::up_to(Duration::MAX)).await?;
    loop {
        let end = session.locked(Wait::up_to(Duration::MAX), Mode::Exclusive).await;
        if !matches!(end, Ok(End::Lost)) || session.signals.ending().is_some() {
            return session.end(end).await;
        }
    }
}

/// How often `--once-per` retries while the job is running elsewhere or there is no quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Readers enter one at a time, so even `-n` must wait for those ahead of it.
const MIN_READ_WAIT: Duration = Duration::from_secs(1);

/// The kind of lock under which a command runs.
#[derive(Clone, Copy, Debug)]
enum Mode {
    Exclusive,
    Permits(usize),
    Read,
    Write,
}

impl Mode {
    fn of(run: &Run) -> Self {
        match run.permits {
            Some(permits) => Self::Permits(permits),
            None if run.read => Self::Read,
            None if run.write => Self::Write,
            None => Self::Exclusive,
        }
    }
}

async fn acquire(
    locker: &Locker,
    name: &str,
    mode: Mode,
    wait: Wait,
) -> Result<(LockGuard, Option<FencingToken>), AcquireError> {
    let min_wait: Duration =
        if matches!(mode, Mode::Read) { MIN_READ_WAIT } else { Duration::ZERO };
    let locker: Locker =
        locker.with_options(LockOptions::new().wait_timeout(wait.for_lock().max(min_wait)));
    let fenced = |lock: FencedGuard| {
        let token: FencingToken = lock.token();
        (lock.into(), Some(token))
    };
    Ok(match mode {
        Mode::Exclusive => fenced(locker.acquire_fenced(name).await?),
        Mode::Permits(permits) => (locker.permit(name, permits).await?, None),
        Mode::Read => (locker.read(name).await?, None),
        Mode::Write => fenced(locker.write(name).await?),
    })
}

pub(crate) struct Session<'a> {
    pub(crate) locker: Locker,
    pub(crate) signals: Signals,
    task: &'a Task,
    /// The exit status if the lock is already held.
    held: u8,
}

impl<'a> Session<'a> {
    pub(crate) async fn begin(
        fleet: &Fleet,
        task: &'a Task,
        held: u8,
        wait: Wait,
    ) -> Result<Self, Failure> {
        let mut signals = Signals::listen().map_err(|error| Failure::new(End::Usage, &error))?;
        let ttl: Duration = task.hold.ttl;
        // A new process on a busy machine is slow. The command gets SIGTERM with a quarter of the TTL left, so renewal
        // starts early enough to retry after a stall of a third.
        let set = |builder: LockerBuilder| {
            builder.ttl(ttl).node_timeout(part(ttl, 10)).renew_every(part(ttl, 4))
        };
        let locker = tokio::select! {
            locker = wait.connect(fleet, set) => locker?,
            signal = signals.next() => return Err(Failure::silent(End::by(signal))),
        };
        if ttl > DEFAULT_TTL && fleet.max_ttl.is_none() && is_redis(&fleet.nodes.join(",")) {
            note_if_interactive(LONG_TTL);
        }
        Ok(Self { locker, signals, task, held })
    }

    pub(crate) async fn end(mut self, end: Result<End, Failure>) -> Result<End, Failure> {
        timeout(SHUTDOWN_TIMEOUT, self.locker.shutdown()).await.ok();
        let end: End = end?;
        let is_interrupted: bool =
            self.signals.ending() == Some(Signal::INT) && end.status() == End::Interrupted.status();
        Ok(if is_interrupted { End::Interrupted } else { end })
    }

    /// Runs the command under the lock or a semaphore permit.
    async fn locked(&mut self, wait: Wait, mode: Mode) -> Result<End, Failure> {
        let Self { locker, signals, task, .. } = self;
        let acquired = async {
            match acquire(locker, &task.name, mode, wait).await {
                Err(error) if error.is_no_quorum() && !wait.for_quarantine().is_zero() => {
                    locker.wait_until_ready().await?;
                    acquire(locker, &task.name, mode, wait).await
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
        let end = match Job::start(task, &lock, token, None) {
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
                announce_wait(&self.locker, &self.task.name).await;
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
            let job = begun.insert(Job::start(task, lock, None, None)?);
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
                let cooldown: Option<Duration> =
                    locker.completion_ttl(&task.name).await.unwrap_or(None);
                report_skip(&task.name, period, cooldown.unwrap_or_default());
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

    pub(crate) async fn not_acquired(&self, error: &AcquireError) -> Failure {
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
    announce_wait(locker, name).await;
    std::future::pending().await
}

async fn announce_wait(locker: &Locker, name: &str) {
    if !locker.is_ready() {
        note_if_interactive(&format!("waiting for a quorum [{}]", node_states(locker)));
    } else if is_nested(locker, name).await {
        note(&format!(
            "waiting for {name:?} inside a command that was started under the same lock; locks are not reentrant, so this nested run may deadlock"
        ));
    } else {
        note_if_interactive(&format!("waiting for {name}{}", holder_suffix(locker, name).await));
    }
}

/// Whether an enclosing run acquired `name`. The environment names only the innermost lock.
async fn is_nested(locker: &Locker, name: &str) -> bool {
    let is_enclosing = |(host, id): (&str, &str)| {
        uname().nodename().to_bytes() == host.as_bytes() && id.parse().is_ok_and(is_ancestor)
    };
    env::var_os("QUORUMLOCK_NAME").is_some_and(|outer| outer == name)
        || matches!(locker.holder(name).await, Ok(Some(holder)) if holder.identity().rsplit_once(':').is_some_and(is_enclosing))
}

fn report_skip(name: &str, period: Duration, cooldown: Duration) {
    if cooldown > period {
        let left = humantime::format_duration(Duration::from_secs(cooldown.as_secs()));
        note(&format!(
            "skipping {name:?}: a completion record from a longer --once-per lasts another {left}; reset it with \"quorumlock jobs reset\""
        ));
    } else {
        note_if_interactive(&format!("skipping {name:?}: it has already run in this period"));
    }
}

/// Whether the URLs select Redis, the only backend that quarantines restarted servers.
fn is_redis(urls: &str) -> bool {
    let urls: String = urls.to_ascii_lowercase();
    urls.split_once("://")
        .is_none_or(|(scheme, _)| scheme.contains("redis") || scheme.contains("valkey"))
}

/// Returns a message suffix that names the holder, or an empty string if it is unknown.
async fn holder_suffix(locker: &Locker, name: &str) -> String {
    let holder = locker.holder(name).await.ok().flatten();
    holder.map_or(String::new(), |holder| format!(" (held by {})", holder.identity()))
}

const DEFAULT_TTL: Duration = Duration::from_secs(10);
const LONG_TTL: &str = "with a --ttl above 10s, set max_ttl in the config file and in every program that uses these \
    servers, or a restart can allow two holders. From now on, restarted servers are quarantined for this TTL. \
    The lock is renewed automatically, so the command can run longer than the TTL";

pub(crate) const ENDED: &str =
    "terminated the command because the lock was lost or about to expire";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_ttl_warning_applies_only_to_redis() {
        assert!(["REDIS://a", "valkeys://a", "a:6379"].into_iter().all(is_redis));
        assert!(!["etcd://redis", " postgres://a"].into_iter().any(is_redis));
    }
}
