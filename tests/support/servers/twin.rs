//! Runs the test binary as a child process that a test can pause.

use std::{
    env,
    io::{BufRead, BufReader, Write, stdout},
    process::{Child, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use super::process::{freeze, mortal_command, spawn};

/// The prefix that distinguishes the child's messages from test harness output.
const MARK: &str = "twin: ";

/// A child process that runs one test of this binary. It is killed on drop.
#[derive(Debug)]
pub struct Twin {
    child: Child,
    said: mpsc::Receiver<String>,
}

impl Twin {
    /// Runs the test `entry` in a child process with one extra environment variable.
    #[track_caller]
    pub fn start(entry: &str, variable: (&str, &str)) -> Self {
        Self::start_with(entry, &[variable])
    }

    /// Like [`Self::start`], with several variables.
    #[track_caller]
    pub fn start_with(entry: &str, variables: &[(&str, &str)]) -> Self {
        let mut command = mortal_command(env::current_exe().expect("this binary has a path"));
        command
            .args(["--exact", entry, "--include-ignored", "--nocapture", "--test-threads=1"])
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut child = spawn(command);
        let stdout = BufReader::new(child.stdout.take().expect("it is piped"));
        let (say, said) = mpsc::channel();
        let listen = move || {
            for line in stdout.lines().map_while(Result::ok) {
                if let Some(what) = line.strip_prefix(MARK) {
                    say.send(what.to_owned()).ok();
                }
            }
        };
        thread::Builder::new().name("twin".to_owned()).spawn(listen).expect("a thread");
        Self { child, said }
    }

    /// Receives the next message and strips the required prefix `what`.
    #[track_caller]
    pub fn says(&self, what: &str, limit: Duration) -> String {
        let said = self.said.recv_timeout(limit);
        let said = said
            .unwrap_or_else(|_| panic!("timed out after {limit:?} waiting for the twin: {what}"));
        let rest = said.strip_prefix(what).unwrap_or_else(|| panic!("{said}, and not {what}"));
        rest.trim().to_owned()
    }

    /// Whether there are no unread messages.
    pub fn is_silent(&self) -> bool {
        self.said.try_recv().is_err()
    }

    /// Pauses the process and waits until it has stopped.
    #[track_caller]
    pub fn freeze(&self) {
        freeze(self.child.id());
    }

    /// Resumes the process.
    #[track_caller]
    pub fn thaw(&self) -> Instant {
        self.signal(Signal::CONT);
        Instant::now()
    }

    #[track_caller]
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the twin runs");
    }
}

impl Drop for Twin {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Sends a message from the child to the parent test.
pub fn say(what: &str) {
    // The harness may be in the middle of a line.
    writeln!(stdout(), "\n{MARK}{what}").expect("the test listens");
}
