//! The parent's handle to the watcher process.

use std::{
    io,
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    process::Command,
    time::Duration,
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, waitpid};
use tokio::time::sleep;

use super::{
    program::own_command,
    protocol::{Channel, Report, Request},
    scope::Scope,
    signals::reap_orphans,
    terminal,
    tree::{self, Process},
};

#[derive(Debug)]
pub(super) struct Watched {
    channel: Channel,
    id: Pid,
    process: Option<Process>,
}

impl Watched {
    /// Starts the watcher. `configure` adds its arguments and the command's environment.
    pub(super) fn start(configure: impl FnOnce(&mut Command)) -> io::Result<Self> {
        tree::adopt_orphans();
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = own_command("watch")?;
        configure(command.stdin(OwnedFd::from(theirs)));

        let needs_group = Scope::needs_group();
        if needs_group {
            command.process_group(0);
        }
        let id = Pid::from_child(&command.spawn()?);
        if needs_group {
            // Fails harmlessly if there is no terminal.
            terminal::hand_over(id).ok();
        }

        let process = Process::read(id.as_raw_nonzero().get());
        // The watcher starts the command only after it has received stdin.
        Ok(Self { channel: Channel::to_watcher(ours)?, id, process })
    }

    pub(super) fn send(&mut self, request: Request) {
        self.channel.send(&request);
        // The watcher may have been stopped with its group.
        kill_process(self.id, Signal::CONT).ok();
    }

    /// Returns `None` once the watcher has exited. Cancel safe.
    pub(super) async fn receive(&mut self) -> Option<Report> {
        self.channel.receive().await
    }

    /// Reaps the exited watcher, so that `time` includes the command's resource usage.
    pub(super) fn reap(&self) {
        waitpid(Some(self.id), WaitOptions::empty()).ok();
    }

    /// Kills the processes that a dead watcher left behind, and waits until they are gone.
    pub(super) async fn kill_orphans(&self) {
        kill_process_group(self.id, Signal::KILL).ok();
        let Some(watcher) = &self.process else { return };
        loop {
            reap_orphans();
            // Older children, such as the daemons of earlier runs, are not part of this command.
            let orphans = tree::descendants(watcher, |child| !child.is_older_than(watcher));
            if orphans.is_empty() {
                return;
            }
            for orphan in orphans {
                orphan.signal(Signal::KILL);
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
}
