//! Finds executables, and detects a command that cannot start, which `lead` and `cron` might otherwise not try for days.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, ErrorKind, Read},
    os::unix::{ffi::OsStrExt, process::CommandExt},
    path::Path,
    process::Command,
};

use rustix::fs::{Access, access};

use crate::{exit::End, output::failure::Failure};

/// How much of a script Linux reads to find its interpreter.
const MAX_SHEBANG: u64 = 256;
/// How many levels of interpreters are checked. A script can name itself.
const MAX_DEPTH: u8 = 4;
const NO_SHELL: &str = "; the command runs without a shell: remove the quotes, or use sh -c";
const CRLF: &str = "the script has Windows line ends (CRLF), so its interpreter is not found; \
    convert it with `dos2unix FILE` or `sed -i 's/\\r$//' FILE`";

/// Fails with the exit status that starting the command would produce.
pub(crate) fn check_command(command: &[OsString]) -> Result<(), Failure> {
    let Some(program) = command.first() else { return Ok(()) };
    check_program(program).map_err(|error| {
        let is_missing = error.kind() == ErrorKind::NotFound;
        Failure::new(End::NotStarted { is_missing }, &explain_failed_start(program, &error))
    })
}

/// Fails if `program` or its interpreter cannot be executed. The system would report a script whose
/// interpreter is missing as missing itself.
pub(super) fn check_program(program: &OsStr) -> io::Result<()> {
    search(program, MAX_DEPTH).map(drop)
}

/// Whether `program` is a binary with another format or architecture than this one.
pub(super) fn is_foreign_binary(program: &OsStr) -> bool {
    // The magic number, the word size, the byte order and the machine of an ELF file.
    let kind = |head: &[u8]| Some([head.get(..6)?, head.get(18..20)?].concat());
    let head = search(program, MAX_DEPTH).unwrap_or_default();
    let own_kind = kind(&head_of(Path::new("/proc/self/exe")));
    head.contains(&0) && !head.starts_with(b"#!") && own_kind.is_some() && kind(&head) != own_kind
}

/// Returns a command that runs a subcommand of this executable. On Linux, it works even if an upgrade
/// has replaced the file.
pub(super) fn own_command(subcommand: &str) -> io::Result<Command> {
    let path =
        if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe()? };
    let mut command = Command::new(path);
    command.arg0("quorumlock").arg(subcommand);
    Ok(command)
}

/// Returns the message for a program that cannot be started.
pub(super) fn explain_failed_start(program: &OsStr, error: &io::Error) -> String {
    let program = program.to_string_lossy();
    let is_command_line = error.kind() == ErrorKind::NotFound
        && program.contains(' ')
        && !Path::new(&*program).exists();
    let advice = if is_command_line { NO_SHELL } else { "" };
    format!("{program:.1000}: {error}{advice}")
}

/// Returns the first bytes of `program`. Like `execvp`, skips the entries of `PATH` that cannot be executed.
fn search(program: &OsStr, depth: u8) -> io::Result<Vec<u8>> {
    if program.as_bytes().contains(&b'/') {
        return check_file(Path::new(program), depth);
    }

    // The default search path depends on the C library.
    let Some(path) = env::var_os("PATH") else { return Ok(Vec::new()) };
    let files = env::split_paths(&path).map(|folder| folder.join(program));
    let mut first_error = None;
    for file in files.filter(|file| !program.is_empty() && file.exists()) {
        match check_file(&file, depth) {
            Ok(head) => return Ok(head),
            Err(error) => first_error.get_or_insert(error),
        };
    }
    Err(first_error.unwrap_or_else(not_found))
}

fn check_file(file: &Path, depth: u8) -> io::Result<Vec<u8>> {
    let metadata = file
        .metadata()
        .map_err(|error| if error.kind() == ErrorKind::NotFound { not_found() } else { error })?;
    if !metadata.is_file() {
        let kind = if metadata.is_dir() { "a directory" } else { "not a regular file" };
        return Err(io::Error::other(format!("cannot be executed, because it is {kind}")));
    }
    access(file, Access::EXEC_OK)
        .map_err(|error| io::Error::other(format!("not executable: {error}")))?;

    let head = head_of(file);
    check_interpreter(&head, depth)?;
    Ok(head)
}

fn head_of(file: &Path) -> Vec<u8> {
    let mut head = Vec::new();
    // A binary need not be readable.
    File::open(file).and_then(|file| file.take(MAX_SHEBANG).read_to_end(&mut head)).ok();
    head
}

/// Checks the interpreter of a script that starts with `head`. Any other file passes.
fn check_interpreter(head: &[u8], depth: u8) -> io::Result<()> {
    let Some((interpreter, program)) = shebang(head) else { return Ok(()) };
    let Some(depth) = depth.checked_sub(1) else { return Ok(()) };

    check_file(interpreter, depth)
        .map_err(|error| interpreter_error(interpreter.as_os_str(), &error))?;
    if let Some(program) = program {
        search(program, depth).map_err(|error| interpreter_error(program, &error))?;
    }
    Ok(())
}

fn interpreter_error(name: &OsStr, error: &io::Error) -> io::Error {
    let message = if name.as_bytes().ends_with(b"\r") {
        CRLF.to_owned()
    } else {
        format!("interpreter {}: {error}", name.to_string_lossy())
    };
    io::Error::new(error.kind(), message)
}

/// Returns a script's interpreter, and the program that it starts if the line is a plain `env PROGRAM`.
fn shebang(head: &[u8]) -> Option<(&Path, Option<&OsStr>)> {
    let line_end = head.iter().position(|byte| *byte == b'\n')?;
    let line = head.get(..line_end)?.strip_prefix(b"#!")?;

    let mut words = line.split(|byte| b" \t\0".contains(byte)).filter(|word| !word.is_empty());
    let interpreter = Path::new(OsStr::from_bytes(words.next()?));
    let program = words.next().filter(|word| {
        interpreter.ends_with("env") && !word.starts_with(b"-") && !word.contains(&b'=')
    });
    Some((interpreter, program.map(OsStr::from_bytes)))
}

fn not_found() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "command not found")
}
