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

use super::{
    claims::Claim,
    program::{check_program, explain_failed_start, is_foreign_binary, own_command},
};
use crate::{args::Exec, exit::End, output::failure::Failure};

pub(super) fn spawn(
    program: &OsStr,
    arguments: &[OsString],
    stdin: &OwnedFd,
    claim: Claim,
) -> io::Result<Child> {
    check_program(program)?;
    let mut launcher = own_command("exec")?;
    launcher.arg(process::id().to_string()).arg("--").arg(program).args(arguments);
    claim.export(&mut launcher);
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

    // `exec` hands a file that the kernel refuses to the shell as a script. That suits a script without
    // a shebang, but only the shell's own `exec` explains a binary for another machine.
    let mut command = Command::new(program);
    if is_foreign_binary(program) {
        command = Command::new("/bin/sh");
        command.args(["-c", r#"exec "$@""#, "sh"]).arg(program);
    }
    let error = command.args(arguments).exec();
    let is_missing = error.kind() == ErrorKind::NotFound;
    Failure::new(End::NotStarted { is_missing }, &explain_failed_start(program, &error))
}
