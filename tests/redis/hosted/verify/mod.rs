//! The verdicts and reports of `quorumlock verify`, under the faults of a hosted service.

mod failovers;
mod losses;
mod restarts;

use std::{
    fs::{self, File},
    process::Child,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{eventually, timing::MINUTE};

/// A running `quorumlock verify`, which is killed when it is dropped.
struct Verify {
    process: Child,
    directory: TempDir,
}

impl Verify {
    fn start(nodes: &str, args: &[&str]) -> Self {
        crate::support::process::stop_ignoring(Signal::INT);
        let directory = tempfile::tempdir().unwrap();
        // On a busy machine, the default timeout would add faults.
        fs::write(directory.path().join("config.toml"), "node_timeout = 2").unwrap();

        let process = test_support::cli!(nodes)
            .args(["verify", "--duration", "5m"])
            .args(args)
            .env("QUORUMLOCK_CONFIG", "config.toml")
            .current_dir(&directory)
            .stdout(File::create(directory.path().join("report")).unwrap())
            .stderr(File::create(directory.path().join("log")).unwrap())
            .spawn()
            .unwrap();
        Self { process, directory }
    }

    /// Starts one test with `--all` and one without, and waits until both have held locks.
    fn both_modes(nodes: &str, args: &[&str]) -> [Self; 2] {
        let all = [args, &["--all", "--plot", "plot.svg"]].concat();
        let tests = [Self::start(nodes, args), Self::start(nodes, &all)];
        for test in &tests {
            test.wait_for(&[AVAILABLE]);
        }
        tests
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.directory.path().join(file)).unwrap()
    }

    /// Waits until the log contains the texts in this order.
    #[track_caller]
    fn wait_for(&self, texts: &[&str]) {
        eventually(&format!("{texts:?}"), MINUTE, || {
            let log = self.read("log");
            texts.iter().try_fold(&*log, |rest, text| Some(rest.split_once(text)?.1)).is_some()
        });
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits for a progress line that is newer than this call, and reports no outage.
    #[track_caller]
    fn wait_until_available(&self) {
        let count = || self.read("log").matches(AVAILABLE).count();
        let earlier = count();
        eventually("a new report of availability", MINUTE, || count() > earlier);
    }

    /// Ends the test, checks its exit status, and returns its report.
    #[track_caller]
    fn finish(&mut self, status: i32) -> String {
        // A starved process has outages at any time, and one at the end would be inconclusive.
        if status == PASSED {
            self.wait_until_available();
        }
        self.signal(Signal::INT);
        assert_eq!(self.process.wait().unwrap().code(), Some(status));
        self.read("report")
    }

    #[track_caller]
    fn finish_json(&mut self, status: i32) -> Value {
        self.finish(status).parse().unwrap()
    }
}

impl Drop for Verify {
    #[allow(clippy::print_stdout, reason = "the runner shows this if the test fails")]
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        println!("{}{}", self.read("log"), self.read("report"));
    }
}

/// The progress line while all clients can acquire locks.
const AVAILABLE: &str = "s: available;";

const PASSED: i32 = 0;
const FAILED: i32 = 1;
const INCONCLUSIVE: i32 = 69;
