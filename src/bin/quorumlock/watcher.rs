//! The watcher process. It terminates the command before the lock expires, even if `quorumlock` is
//! killed or paused.
//!
//! The watcher is the leader of the command's process group. It therefore controls the group before
//! the command starts, and the group ID cannot be reused while it lives. It survives the usual
//! signals sent to the group.
//!
//! The parent sends lines over a pipe: `until <ns>` after a renewal, `lost` after a loss, and
//! `ended` when the command exits. EOF means that the parent has died.

use std::{
    io::{self, Write},
    os::fd::AsFd,
    time::Duration,
};

use rustix::process::{
    Pid, Signal, getpgid, getpid, getppid, kill_process_group, setpgid, test_kill_process_group,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::unix::pipe::Receiver,
    time::sleep,
};

use crate::{
    clock,
    limits::{End, Limits},
    signals, terminal,
};

/// The watcher's exit status if it terminated the command.
pub(crate) const EXIT_TERMINATED: u8 = 1;

/// How often to check whether the group is empty during termination.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

struct Watcher {
    group: Pid,
    /// The parent's process group.
    parent_group: Option<Pid>,
    limits: Limits,
    /// Whether SIGTERM has been sent to the group.
    is_terminating: bool,
    /// Whether the command has exited, so that only its descendants can remain.
    has_ended: bool,
    exit: u8,
}

/// Watches the group that this process leads.
pub(crate) async fn watch(ttl: Duration, until: Duration) -> io::Result<End> {
    let mut stopped = signals::survive_group_signals()?;
    let parent_group = getppid().and_then(|parent| getpgid(Some(parent)).ok());
    let mut watcher = Watcher {
        group: getpid(),
        parent_group,
        limits: Limits::new(ttl, until),
        is_terminating: false,
        has_ended: false,
        exit: 0,
    };
    let pipe = Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut lines = BufReader::new(pipe).lines();
    let mut is_orphaned = false;
    // Signal readiness to the parent.
    io::stdout().write_all(b"\n")?;
    while !watcher.tick() {
        tokio::select! {
            line = lines.next_line(), if !is_orphaned => {
                let line = line.unwrap_or_default();
                is_orphaned = line.is_none();
                watcher.handle_line(line.as_deref().unwrap_or("lost"));
            }
            // Undo Ctrl-Z: the command must not be suspended while it holds the lock.
            _ = stopped.recv() => watcher.signal(Signal::CONT),
            () = sleep(watcher.pause()) => {}
        }
    }
    Ok(End::Exited(watcher.exit))
}

impl Watcher {
    fn handle_line(&mut self, line: &str) {
        let now = clock::now();
        match line.split_once(' ') {
            Some((_, until)) => {
                if let Ok(until) = until.parse() {
                    self.limits.renew(Duration::from_nanos(until));
                }
            }
            None if line == "ended" => {
                self.has_ended = true;
                self.limits.stop(now.saturating_add(self.limits.grace()));
                self.leave();
            }
            None => self.limits.stop(now),
        }
    }

    /// Sends any signals that are due. Returns whether the watcher can exit.
    fn tick(&mut self) -> bool {
        let now = clock::now();
        // The group can only be empty after the watcher has left it. Unreaped zombies stay in it
        // indefinitely, hence the deadline.
        let is_empty = test_kill_process_group(self.group).is_err();
        if is_empty || now >= self.limits.kill_at().saturating_add(self.limits.grace()) {
            return true;
        }
        if now >= self.limits.term_at() && !self.is_terminating {
            self.is_terminating = true;
            self.exit = if self.has_ended { 0 } else { EXIT_TERMINATED };
            // A late renewal must not cancel the termination.
            self.limits.stop(now);
            self.signal(Signal::TERM);
            // A stopped process cannot handle SIGTERM until it is resumed.
            self.signal(Signal::CONT);
        }
        if now >= self.limits.kill_at() {
            self.leave();
            self.signal(Signal::KILL);
        }
        false
    }

    fn pause(&self) -> Duration {
        if self.has_ended || self.is_terminating {
            return EXIT_POLL_INTERVAL;
        }
        clock::POLL_INTERVAL.min(self.limits.term_at().saturating_sub(clock::now()))
    }

    /// Moves the watcher and the terminal to the parent's group, leaving only the command's
    /// processes behind.
    fn leave(&self) {
        // Errors are harmless: either there is no terminal, or the parent's group is gone and the
        // watcher is killed with the command.
        if let Some(parent_group) = self.parent_group {
            terminal::hand_over(parent_group).ok();
            setpgid(None, Some(parent_group)).ok();
        }
    }

    fn signal(&self, signal: Signal) {
        // Fails if the group is already empty.
        kill_process_group(self.group, signal).ok();
    }
}
