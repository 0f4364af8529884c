//! The parent's handle to the watcher process.

use std::{
    fs::File,
    io::{self, Write},
    process::Stdio,
    time::Duration,
};

use rustix::{
    io::ioctl_fionbio,
    process::{Pid, Signal, kill_process, kill_process_group},
};
use tokio::{
    io::AsyncReadExt,
    process::{Child, Command},
};

use crate::watcher::EXIT_TERMINATED;

#[derive(Debug)]
pub(crate) struct Watched {
    watcher: Child,
    pipe: File,
    /// The watcher's PID, which is also the command's process group ID.
    pub(crate) group: Pid,
}

impl Watched {
    /// Starts the watcher and waits until it has installed its signal handlers.
    pub(crate) async fn start(ttl: Duration, until: Duration) -> io::Result<Self> {
        let nanos = |span: Duration| span.as_nanos().to_string();
        let mut watcher = Command::new(own_program()?)
            .arg0("quorumlock")
            .args(["watch", &nanos(ttl), &nanos(until)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        let gone = || io::Error::other("the watcher process exited during startup");
        let pipes = watcher.stdin.take().zip(watcher.stdout.take());
        let (input, mut output) = pipes.ok_or_else(gone)?;
        output.read_u8().await.map_err(|_| gone())?;
        let pipe = File::from(input.into_owned_fd()?);
        // A paused watcher must not block the parent.
        ioctl_fionbio(&pipe, true)?;
        let id = watcher.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        Ok(Self { watcher, pipe, group: id.ok_or_else(gone)? })
    }

    /// Sends one line. Errors are ignored, because `ended` detects a dead watcher.
    pub(crate) fn send(&mut self, line: &str) {
        self.pipe.write_all(format!("{line}\n").as_bytes()).ok();
        // The watcher may have been stopped with its group.
        kill_process(self.group, Signal::CONT).ok();
    }

    /// Waits for the watcher to exit. Returns whether it terminated the command.
    pub(crate) async fn ended(&mut self) -> bool {
        let status = self.watcher.wait().await;
        status.is_ok_and(|status| status.code() == Some(EXIT_TERMINATED.into()))
    }

    /// Sends a signal to every process in the group, if any remain.
    pub(crate) fn signal(&self, signal: Signal) {
        kill_process_group(self.group, signal).ok();
    }
}

/// Returns the path of this executable. On Linux, it stays valid if an upgrade replaces the file.
fn own_program() -> io::Result<std::path::PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}
