//! The watcher process. It starts the command, and terminates it before the lock expires, even if
//! `quorumlock` is killed or paused.
//!
//! Each run has its own watcher, which adopts the command's orphans. Its descendants are therefore
//! exactly the processes of that run.

use std::{
    ffi::OsString,
    io,
    ops::ControlFlow,
    os::{fd::OwnedFd, unix::process::ExitStatusExt},
    process::ExitStatus,
    thread,
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{Pid, Signal, WaitOptions, wait},
};
use tokio::{
    signal::unix::{self, SignalKind},
    time::sleep,
};

use super::{
    claims::Claim,
    deadlines::Limits,
    launcher,
    program::explain_failed_start,
    protocol::{Channel, Report, Request},
    scope::{Daemons, Scope},
    signals::{self, Received, TERMINATION_SIGNALS},
};
use crate::{args::Watch, clock, exit::End, output::failure::note};

/// How often to check for remaining processes during termination.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

const BACKGROUND: &str = "terminating background processes that outlived the command; wait for them, or start them with setsid if they must stay, as helpers such as git's credential cache and ssh's ControlPersist do";
const SUSPENDED: &str = "the lock is not renewed while suspended; resume with fg or bg, or the command is terminated before the lock expires";

struct Watcher {
    channel: Channel,
    scope: Scope,
    /// `None` once the command has been reaped, because its ID can then be reused.
    command: Option<Pid>,
    limits: Limits,
    /// When `--max-hold` elapses.
    hold_until: Duration,
    /// The outcome, set by the command's exit or its termination, whichever is first.
    end: Option<End>,
    /// Whether SIGTERM was forwarded, so that even a successful exit is not a normal one.
    is_cancelled: bool,
    /// Daemons are spared once the command has exited normally.
    daemons: Daemons,
    /// Whether SIGTERM has been sent because of a deadline.
    is_terminating: bool,
    recipients: Recipients,
}

/// The processes that receive a forwarded termination signal.
enum Recipients {
    All,
    /// The command. The others receive the `withheld` signals once it has exited.
    Command {
        withheld: Vec<Received>,
    },
}

/// Runs the command, and reports its outcome to the parent.
pub(crate) async fn watch(arguments: Watch) -> io::Result<End> {
    let mut ctrl_z = signals::survive_group_signals()?;
    let mut child_exits = unix::signal(SignalKind::child())?;
    // This process's stdin is a socket, over which the parent passes the command's stdin.
    let (channel, stdin) = Channel::to_parent()?;

    let mut watcher = Watcher::new(channel, &arguments);
    watcher.start(&arguments.command, &stdin, arguments.claim.parse().map_err(io::Error::other)?);
    drop(stdin);

    let mut has_parent_exited = false;
    let mut has_warned = false;
    loop {
        let is_run_over = watcher.reap_and_send_due_signals().is_break();
        if is_run_over {
            break;
        }

        let pause = watcher.time_to_next_check();
        tokio::select! {
            request = watcher.channel.receive::<Request>(), if !has_parent_exited => {
                // Once the parent has exited, the lock is no longer renewed.
                has_parent_exited = request.is_none();
                watcher.handle(request.unwrap_or(Request::Lost));
            }
            Some(()) = async { ctrl_z.as_mut()?.recv().await } => watcher.scope.handle_ctrl_z(),
            _ = child_exits.recv() => {}
            () = sleep(pause) => {}
        }

        // Warn once if job control has stopped the parent, which then cannot renew the lock.
        if !has_warned && watcher.scope.is_suspended() {
            has_warned = true;
            // Printing can block, and this thread must remain able to terminate the command.
            thread::Builder::new().spawn(|| note(SUSPENDED)).ok();
        }
    }

    // `end` is unset if the lock was too close to expiry to start the command.
    watcher.channel.send(&Report::Ended(watcher.end.unwrap_or(End::Lost)));
    Ok(End::Exited(0))
}

impl Watcher {
    fn new(channel: Channel, arguments: &Watch) -> Self {
        let ttl = Duration::from_nanos(arguments.ttl_ns);
        let until = Duration::from_nanos(arguments.until_ns);
        let max_hold = Duration::from_nanos(arguments.max_hold_ns);
        Self {
            channel,
            scope: Scope::new(),
            command: None,
            limits: Limits::new(ttl, until),
            hold_until: clock::now().saturating_add(max_hold),
            end: None,
            is_cancelled: false,
            daemons: Daemons::Included,
            is_terminating: false,
            recipients: if arguments.single_child {
                Recipients::Command { withheld: Vec::new() }
            } else {
                Recipients::All
            },
        }
    }

    /// Starts the command, unless its termination is already due.
    fn start(&mut self, command: &[OsString], stdin: &OwnedFd, claim: Claim) {
        if clock::now() >= self.limits.term_at() {
            return self.scope.leave();
        }
        let Some((program, arguments)) = command.split_first() else {
            return self.scope.leave();
        };

        match launcher::spawn(program, arguments, stdin, claim) {
            Ok(child) => {
                self.scope.command_started();
                self.command = Some(Pid::from_child(&child));
                self.limits.stop(self.hold_until);
                self.channel.send(&Report::Started);
            }
            Err(error) => {
                self.channel.send(&Report::Note(explain_failed_start(program, &error)));
                self.end =
                    Some(End::NotStarted { is_missing: error.kind() == io::ErrorKind::NotFound });
                self.scope.leave();
            }
        }
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Renewed { until } => self.limits.renew(until),
            Request::Lost => self.limits.stop(clock::now()),
            Request::Forward { signal, is_from_terminal } => {
                let Some(signal) = Signal::from_named_raw(signal) else { return };
                if signal == Signal::TERM {
                    self.fail_if_abandoned();
                    self.is_cancelled = true;
                }
                self.forward(Received { signal, is_from_terminal });
            }
        }
    }

    fn forward(&mut self, received: Received) {
        match (&mut self.recipients, self.command) {
            (Recipients::Command { withheld }, Some(command)) => {
                self.scope.forward_to_command(received, command);
                if TERMINATION_SIGNALS.contains(&received.signal) && !withheld.contains(&received) {
                    // The command has survived an earlier SIGHUP, so that was a request to reload.
                    withheld.retain(|earlier| earlier.signal != Signal::HUP);
                    withheld.push(received);
                }
            }
            _ => self.scope.forward(received, self.command, self.daemons),
        }
    }

    /// Reaps the command and its orphans. Returns whether any children remain.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((id, status))) if Some(id) == self.command => {
                    self.command_exited(End::of(ExitStatus::from_raw(status.as_raw())));
                }
                Ok(Some(_)) => {}
                result => return result.err() != Some(Errno::CHILD),
            }
        }
    }

    fn command_exited(&mut self, end: End) {
        let is_signalled =
            TERMINATION_SIGNALS.iter().any(|signal| End::by(*signal).status() == end.status());
        let is_normal = !(self.is_terminating || self.is_cancelled || is_signalled);
        self.daemons = if is_normal { Daemons::Spared } else { Daemons::Included };
        self.end.get_or_insert(end);
        self.command = None;

        // Background processes get one grace period to exit by themselves.
        self.limits.stop(clock::now().saturating_add(self.limits.grace()));
        self.scope.leave();

        if let Recipients::Command { withheld } = &self.recipients {
            let was_reload = |received: &Received| is_normal && received.signal == Signal::HUP;
            for received in withheld.iter().filter(|received| !was_reload(received)) {
                self.scope.forward(*received, self.command, self.daemons);
            }
        }
    }

    /// Sends any signals that are due. Breaks once the watcher can exit.
    fn reap_and_send_due_signals(&mut self) -> ControlFlow<()> {
        let has_children = self.reap();
        if self.command.is_none() && self.scope.is_empty(has_children, self.daemons) {
            return ControlFlow::Break(());
        }

        let now = clock::now();
        if now >= self.limits.term_at() && !self.is_terminating {
            self.terminate(now);
        }
        if now >= self.limits.kill_at() {
            self.kill();
        }

        // Zombies of other parents and processes of other users can remain indefinitely.
        let give_up_at = self.limits.kill_at().saturating_add(self.limits.grace());
        if self.command.is_none() && now >= give_up_at {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    fn terminate(&mut self, now: Duration) {
        self.is_terminating = true;
        match self.end {
            Some(_) => {
                self.channel.send(&Report::Note(BACKGROUND.to_owned()));
                self.fail_if_abandoned();
            }
            None if now >= self.hold_until => self.end = Some(End::MaxHold),
            None => self.end = Some(End::Lost),
        }

        // A late renewal must not cancel the termination.
        self.limits.stop(now);
        self.scope.signal(Signal::TERM, self.daemons);
        // A stopped process cannot handle SIGTERM until it is resumed.
        self.scope.signal(Signal::CONT, self.daemons);
    }

    /// Fails a command that has succeeded on its own, because its remaining processes get SIGTERM.
    fn fail_if_abandoned(&mut self) {
        if self.end == Some(End::Exited(0)) && !self.is_cancelled {
            self.end = Some(End::Abandoned);
        }
    }

    fn kill(&mut self) {
        self.scope.leave();
        if let (Scope::Group { .. }, Some(end)) = (&self.scope, self.end) {
            // A watcher that could not leave the group is killed with it.
            self.channel.send(&Report::Ended(end));
        }
        self.scope.signal(Signal::KILL, self.daemons);
    }

    fn time_to_next_check(&self) -> Duration {
        if self.is_terminating {
            return EXIT_POLL_INTERVAL;
        }
        clock::POLL_INTERVAL.min(self.limits.term_at().saturating_sub(clock::now()))
    }
}
