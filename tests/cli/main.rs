//! End-to-end tests of the CLI on real Redis servers, grouped like `src/bin/quorumlock`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

mod process;
mod run;
mod admin;
mod advice;
mod migration;
#[cfg(target_os = "linux")]
mod output;
mod settings;

use std::{
    env, fs,
    path::Path,
    process::{Child, Command, Output},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use test_support as support;

use crate::support::{
    Fleet,
    client::{start_fleet, used_fleet},
    eventually,
    process::process_state,
    timing::LIMIT,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorumlock");

/// `quorumlock` with these servers.
fn quorumlock(fleet: &Fleet, args: &[&str]) -> Command {
    let mut command = test_support::cli!(fleet.urls().join(","));
    command.args(args);
    command
}

fn run(fleet: &Fleet, args: &[&str]) -> Output {
    quorumlock(fleet, args).output().unwrap()
}

/// A time-limited command in `folder`, with these servers and the binary in `$Q`.
#[cfg(target_os = "linux")]
fn bounded(fleet: &Fleet, folder: &TempDir, args: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.args(["-k5", "40"]).args(args).current_dir(folder.path());
    command.env("QUORUMLOCK_NODES", fleet.urls().join(",")).env("Q", BINARY);
    command
}

fn is_running(process: u32) -> bool {
    !matches!(process_state(process), None | Some('Z'))
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn signal(process: u32, signal: Signal) {
    kill_process(Pid::from_raw(process.try_into().unwrap()).unwrap(), signal).unwrap();
}

/// A script that holds the lock `job`. It writes the ids of its processes to the file `pids`.
struct Held {
    quorumlock: Child,
    folder: TempDir,
    pids: Vec<u32>,
}

impl Held {
    fn start(fleet: &Fleet, options: &[&str], script: &str, processes: usize) -> Self {
        Self::begin(fleet, &[&["run"], options].concat(), script, processes)
    }

    fn begin(fleet: &Fleet, action: &[&str], script: &str, processes: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let args = [action, &["job", "--", "sh", "-c", script]].concat();
        let quorumlock = quorumlock(fleet, &args).current_dir(folder.path()).spawn().unwrap();
        let mut pids = Vec::new();
        eventually("the script to run", LIMIT, || {
            pids = read_pids(folder.path());
            pids.len() == processes
        });
        Self { quorumlock, folder, pids }
    }

    /// Whether any process of the command still runs.
    fn runs(&self) -> bool {
        self.pids.iter().any(|pid| is_running(*pid))
    }

    fn status(&mut self) -> i32 {
        self.quorumlock.wait().unwrap().code().unwrap()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        // The watcher process then terminates the command.
        self.quorumlock.kill().ok();
        self.quorumlock.wait().ok();
    }
}

fn read_pids(folder: &Path) -> Vec<u32> {
    let pids = fs::read_to_string(folder.join("pids")).unwrap_or_default();
    pids.lines().filter_map(|pid| pid.parse().ok()).collect()
}

fn json(fleet: &Fleet, args: &[&str]) -> (Value, i32) {
    let output = run(fleet, args);
    let json = serde_json::from_slice(&output.stdout);
    (json.unwrap_or_else(|_| panic!("{output:?}")), output.status.code().unwrap())
}
