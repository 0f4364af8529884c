//! How the watcher finds and signals the command's processes.

use rustix::process::{
    Pid, Signal, getpgid, getpid, getppid, kill_process, kill_process_group, setpgid, setsid,
    test_kill_process_group,
};

use super::{
    signals::{Received, TERMINATION_SIGNALS},
    terminal,
    tree::{self, Process},
};

/// Whether the command's processes include its daemons: the descendants in other sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Daemons {
    Included,
    Spared,
}

#[derive(Debug)]
pub(super) enum Scope {
    /// The watcher's descendants. `origin` is the watcher when the command started, with the command's group and session.
    ///
    /// On a terminal, the command stays in the caller's group, so that pipelines and job control work. Otherwise the
    /// watcher leads a new group, so that a signal to the caller's group reaches the command only once.
    Tree { origin: Process },
    /// Without `/proc`: the group that the watcher leads, which also takes the terminal.
    Group { parent_group: Option<Pid> },
}

impl Scope {
    /// Whether the watcher and the command must start in a new process group.
    pub(super) fn needs_group() -> bool {
        !Process::current().is_some_and(|process| process.has_terminal)
    }

    pub(super) fn new() -> Self {
        tree::adopt_orphans();
        match Process::current() {
            Some(origin) => Self::Tree { origin },
            None => Self::Group { parent_group: parent_group() },
        }
    }

    /// Leaves the caller's group, which may be stopped or killed as a whole.
    pub(super) fn command_started(&self) {
        if matches!(self, Self::Tree { origin } if origin.has_terminal) {
            // From a new group in the same session, the watcher would keep the caller's group from being orphaned.
            // Ctrl-Z would then suspend it even if no shell can resume it.
            setsid().ok();
        }
    }

    /// Moves the watcher and the terminal to the parent's group, so that the command's group can become empty.
    pub(super) fn leave(&self) {
        // Errors are harmless: either there is no terminal, or the parent's group is gone and the
        // watcher is killed with the command.
        if let Self::Group { parent_group: Some(group) } = *self {
            terminal::hand_over(group).ok();
            setpgid(None, Some(group)).ok();
        }
    }

    /// Handles a SIGTSTP that has reached the watcher.
    pub(super) fn handle_ctrl_z(&self) {
        match self {
            // It arrived before the watcher left the caller's group, and perhaps before the command
            // joined it. Repeat it, so that the whole job stops.
            Self::Tree { origin } if origin.has_terminal => {
                // Signalling group 1 would reach all processes.
                if let Some(group) = Pid::from_raw(origin.group).filter(|group| !group.is_init()) {
                    kill_process_group(group, Signal::TSTP).ok();
                }
            }
            // Undo it, because the user's shell cannot resume a process group that it did not create.
            Self::Tree { .. } | Self::Group { .. } => self.signal(Signal::CONT, Daemons::Spared),
        }
    }

    /// Whether job control has stopped the parent, which renews the lock.
    pub(super) fn is_suspended(&self) -> bool {
        let Self::Tree { origin } = self else { return false };
        origin.has_terminal && Process::read(origin.parent).is_some_and(|parent| parent.is_stopped)
    }

    pub(super) fn is_empty(&self, has_children: bool, daemons: Daemons) -> bool {
        match self {
            // A scan can miss a process that is forking, so `wait` decides where it can.
            Self::Tree { .. } if !has_children => true,
            Self::Tree { origin } => {
                daemons == Daemons::Spared && members(origin, daemons).is_empty()
            }
            // The watcher cannot leave for a group outside its PID namespace, but on Linux it adopts all orphans.
            Self::Group { .. } if cfg!(target_os = "linux") && !has_children => true,
            Self::Group { .. } => test_kill_process_group(getpid()).is_err(),
        }
    }

    pub(super) fn signal(&self, signal: Signal, daemons: Daemons) {
        match self {
            Self::Tree { origin } => {
                for process in members(origin, daemons) {
                    process.signal(signal);
                }
            }
            Self::Group { .. } => drop(kill_process_group(getpid(), signal)),
        }
    }

    /// Forwards a signal to the command alone, unless the terminal has already sent it there.
    pub(super) fn forward_to_command(&self, received: Received, command: Pid) {
        let has_received = match self {
            Self::Tree { origin } => {
                let is_in_group = |member: &Process| {
                    member.id == command.as_raw_nonzero().get() && member.group == origin.group
                };
                received.is_from_terminal
                    && members(origin, Daemons::Included).iter().any(is_in_group)
            }
            Self::Group { .. } => false,
        };
        if !has_received {
            kill_process(command, received.signal).ok();
        }
    }

    /// Forwards a signal. `command` is `None` once it has exited.
    pub(super) fn forward(&self, received: Received, command: Option<Pid>, daemons: Daemons) {
        let signal = received.signal;
        if let Self::Tree { origin } = self {
            let members = members(origin, daemons);
            let command = members.iter().copied().find(|member| member.id == Pid::as_raw(command));
            for process in &members {
                if is_recipient(received, process, command, origin.group) {
                    process.signal(signal);
                }
            }
        } else if TERMINATION_SIGNALS.contains(&signal) {
            self.signal(signal, daemons);
        } else if let Some(command) = command {
            kill_process(command, signal).ok();
        }
    }
}

fn parent_group() -> Option<Pid> {
    // The group of PID 1 can be outside the namespace, and then has no valid ID.
    getppid().and_then(|id| if id.is_init() { Some(id) } else { getpgid(Some(id)).ok() })
}

fn members(origin: &Process, daemons: Daemons) -> Vec<Process> {
    let mut all = tree::descendants(origin, |_| true);
    if daemons == Daemons::Spared {
        all.retain(|process| process.session == origin.session);
    }
    all
}

/// `group` is the process group in which the command started.
fn is_recipient(
    Received { signal, is_from_terminal }: Received,
    process: &Process,
    command: Option<Process>,
    group: i32,
) -> bool {
    if is_from_terminal && process.group == group {
        // The terminal has already sent the signal to this group.
        false
    } else if signal == Signal::TERM {
        true
    } else if TERMINATION_SIGNALS.contains(&signal) {
        process.group == group || command.is_some_and(|command| command.group == process.group)
    } else {
        command.is_some_and(|command| command.id == process.id)
    }
}
