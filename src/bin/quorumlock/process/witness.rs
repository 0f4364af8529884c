//! Detects a signal that reaches the command directly, and so bypasses `cron --drain`.
//!
//! A receiver cannot tell a signal to itself from one to its whole group or service. The witness is
//! an idle process that only receives the second kind, and dies of it.

use std::{
    ffi::OsString,
    io::{self, Write},
    os::{
        fd::OwnedFd,
        unix::{net, process::CommandExt},
    },
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

use super::{program::own_command, scope::Scope, signals::survive_other_signals};

/// The witness exits when this is dropped.
#[derive(Debug)]
pub(crate) struct Witness(UnixStream);

impl Witness {
    pub(crate) fn start(job: &[OsString]) -> io::Result<Self> {
        let (ours, theirs) = net::UnixStream::pair()?;
        let mut command = own_command("witness")?;
        // Its command line matches a pattern for the job, but not `pkill -f quorumlock`.
        command.arg0("drain").arg("--").args(job);
        command.stdout(OwnedFd::from(theirs.try_clone()?));
        command.stdin(OwnedFd::from(theirs));
        // It shares this process's group exactly if the command does.
        if Scope::needs_group() {
            command.process_group(0);
        }
        command.spawn()?;

        ours.set_nonblocking(true)?;
        Ok(Self(UnixStream::from_std(ours)?))
    }

    /// Whether the witness still replies, which it cannot do after a fatal signal has been sent to it.
    pub(crate) async fn is_alive(&mut self) -> bool {
        self.0.write_u8(b'\n').await.is_ok() && self.0.read_u8().await.is_ok()
    }
}

/// The witness process, which echoes its input.
pub(crate) fn witness() -> io::Result<()> {
    survive_other_signals()?;
    for line in io::stdin().lines() {
        writeln!(io::stdout(), "{}", line?)?;
    }
    Ok(())
}
