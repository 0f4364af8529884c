//! Locates and runs PostgreSQL's programs.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use super::POLL;
use crate::process::{find_on_path, spawn};

/// Names the `postgres` binary to test against; without it, the one on the PATH or Debian's.
const BINARY_VARIABLE: &str = "QUORUMLOCK_POSTGRES";
/// Debian installs each major version here, outside the PATH.
const DEBIAN: &str = "/usr/lib/postgresql";
/// How long a server may take to be ready, on a machine that is busy with other tests.
const START_LIMIT: Duration = Duration::from_mins(1);

/// Starts a server and waits until it is ready.
#[track_caller]
pub(super) fn launch(mut command: Command, dir: &Path, is_ready: impl Fn() -> bool) -> Child {
    // Log to a file, because an unread pipe would fill up and block the server.
    let path = dir.join("server.log");
    let log = File::create(&path).expect("a log file");
    command
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a second handle of the log file"))
        .stderr(log);
    let (mut child, started) = (spawn(command), Instant::now());
    while !is_ready() {
        if started.elapsed() > START_LIMIT {
            child.kill().ok();
        }
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            panic!(
                "the server did not start ({status}):\n{}",
                fs::read_to_string(path).unwrap_or_default()
            );
        }
        thread::sleep(POLL);
    }
    child
}

#[track_caller]
pub(super) fn output_of(command: &mut Command) -> String {
    let output =
        command.current_dir("/").stdin(Stdio::null()).output().expect("an installed program");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Locates a PostgreSQL program. Panics if it is missing, since a skipped test would appear to
/// pass.
#[track_caller]
pub(super) fn binary(program: &str) -> PathBuf {
    let named = env::var_os(BINARY_VARIABLE).map(PathBuf::from);
    let postgres = named.or_else(|| find_on_path("postgres")).or_else(newest_of_debian);
    let postgres = postgres.unwrap_or_else(|| {
        panic!(
            "these tests need PostgreSQL: install it (Debian and Ubuntu: `apt-get install \
             postgresql`, macOS: `brew install postgresql`), or set {BINARY_VARIABLE} to the path \
             of the `postgres` binary"
        )
    });
    // Resolve symlinks to find the directory that contains the other programs.
    let postgres = postgres.canonicalize().unwrap_or(postgres);
    postgres.with_file_name(program)
}

fn newest_of_debian() -> Option<PathBuf> {
    let versions = fs::read_dir(DEBIAN).ok()?.filter_map(|entry| {
        let path = entry.ok()?.path();
        let version: u32 = path.file_name()?.to_str()?.parse().ok()?;
        let binary = path.join("bin/postgres");
        binary.is_file().then_some((version, binary))
    });
    versions.max().map(|(_, binary)| binary)
}
