//! Delays and counts the `fsync` and `fdatasync` calls of a process and its descendants.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use tempfile::TempDir;

use crate::{error::Failure, support::wall_clock::build};

const DELAY: Duration = Duration::from_millis(10);

/// Go makes system calls without libc, so a preloaded library cannot delay etcd. With `-D`, etcd
/// keeps the script's process ID, and with `--seccomp-bpf`, its other calls are not traced.
#[cfg(feature = "etcd")]
const SLOW_ETCD: &str = r#"#!/bin/sh
exec strace -D -f -qq --seccomp-bpf -A -o "$FLUSH_LOG" -e signal=none -e trace=fsync,fdatasync \
    -e inject=fsync,fdatasync:delay_exit="$FLUSH_DELAY_US" "$FLUSH_ETCD" "$@"
"#;

pub struct SlowFlush(TempDir);

impl SlowFlush {
    /// Preloads a library into `command`, which has no effect before [`start`](Self::start).
    pub fn preload(command: &mut Command) -> Result<Self, Failure> {
        if !cfg!(target_os = "linux") {
            return Err("delaying flushes requires Linux".into());
        }
        let slow_flush = Self::new(command)?;
        let library = build("benches/suite/src/held_locks/slow_flush.c", slow_flush.0.path())
            .ok_or("delaying flushes requires a C compiler, cc")?;
        set_mode(&library, 0o755);
        command.env("LD_PRELOAD", library);
        Ok(slow_flush)
    }

    /// Makes the etcd fixture in `command` start its members under strace.
    #[cfg(feature = "etcd")]
    pub fn trace_etcd(command: &mut Command) -> Result<Self, Failure> {
        let probe = Command::new("strace").args(["-D", "-f", "--seccomp-bpf", "true"]).output();
        if !probe.is_ok_and(|output| output.status.success()) {
            return Err("delaying its flushes requires strace and permission to trace".into());
        }

        let slow_flush = Self::new(command)?;
        let script = slow_flush.0.path().join("etcd");
        fs::write(&script, SLOW_ETCD)?;
        set_mode(&script, 0o755);
        let etcd = std::env::var_os("QUORUMLOCK_ETCD").unwrap_or_else(|| "etcd".into());
        command.env("FLUSH_ETCD", etcd).env("QUORUMLOCK_ETCD", script);
        Ok(slow_flush)
    }

    fn new(command: &mut Command) -> Result<Self, Failure> {
        let slow_flush = Self(tempfile::tempdir()?);
        // PostgreSQL may run as another user.
        set_mode(slow_flush.0.path(), 0o755);
        command.env("FLUSH_LOG", slow_flush.log());
        command.env("FLUSH_DELAY_US", DELAY.as_micros().to_string());
        Ok(slow_flush)
    }

    /// Starts the delay and the count.
    pub fn start(&self) {
        fs::write(self.log(), "").expect("a writable log");
        set_mode(&self.log(), 0o666);
    }

    /// Returns the number of flushes that were delayed since the start.
    pub fn count(&self) -> usize {
        fs::read_to_string(self.log()).expect("a readable log").matches("DELAYED").count()
    }

    fn log(&self) -> PathBuf {
        self.0.path().join("flushes")
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("a file of this user");
}
