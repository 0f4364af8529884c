//! Starts the command so that it dies with the watcher, even if nothing is left to terminate it.
//!
//! Only a process itself can request that. The watcher therefore starts `quorumlock exec`, which makes
//! the request and then replaces itself with the command.

use std::{
    ffi::{OsStr, OsString},
    io::{self, ErrorKind},
    os::{
        fd::OwnedFd,
        unix::process::{CommandExt, parent_id},
    },
    process::{self, Child, Command},
};

use rustix::io::Errno;

use super::program::{check_program, explain_failed_start, own_command};
use crate::{args::Exec, exit::End, output::failure::Failure};

pub(super) fn spawn(program: &OsStr, arguments: &[OsString], stdin: &OwnedFd) -> io::Result<Child> {
    check_program(program)?;
    let mut launcher = own_command("exec")?;
    launcher.arg(process::id().to_string()).arg("--").arg(program).args(arguments);
    launcher.stdin(stdin.try_clone()?).spawn()
}

/// Returns only if the command cannot start.
pub(crate) fn exec(Exec { parent, program, arguments }: &Exec) -> Failure {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL)).ok();
    // The watcher may have died before the request.
    if parent_id() != *parent {
        return Failure::silent(End::Lost);
    }

    let mut error = Command::new(program).args(arguments).exec();
    // Not every C library leaves an executable file without a shebang to the shell.
    if Errno::from_io_error(&error) == Some(Errno::NOEXEC) {
        error = Command::new("/bin/sh")
            .args(["-c", r#"exec "$@""#, "sh"])
            .arg(program)
            .args(arguments)
            .exec();
    }
    let is_missing = error.kind() == ErrorKind::NotFound;
    Failure::new(End::NotStarted { is_missing }, &explain_failed_start(program, &error))
}
