//! Runs clients in child processes by re-executing this program.
//!
//! A child prints `ready`, waits for a line on stdin, runs its workload and prints one line per
//! result.

use std::{
    env,
    io::{self, BufRead, BufReader, Lines, Write},
    path::PathBuf,
    process::{Child, ChildStdout, Command, Stdio},
};

use crate::support::process::{mortal_command, spawn};

/// The first argument, which selects child mode.
pub const ARGUMENT: &str = "--child";

/// A child process that is killed on drop.
pub struct Running {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    pub fn start(arguments: &[&str]) -> Self {
        Self::start_program(env::current_exe().expect("this program"), arguments)
    }

    /// Like `start`, with another build of this program.
    pub fn start_program(program: PathBuf, arguments: &[&str]) -> Self {
        Self::start_with(mortal_command(program), arguments)
    }

    /// Like `start`, with a command that runs this program under a tool.
    pub fn start_with(mut command: Command, arguments: &[&str]) -> Self {
        command.arg(ARGUMENT).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = spawn(command);
        let lines = BufReader::new(process.stdout.take().expect("piped")).lines();
        Self { process, lines }
    }

    /// Reads the next line of output.
    pub fn line(&mut self) -> String {
        self.lines.next().expect("the child should print another line").expect("text")
    }

    /// Waits until the child is ready.
    pub fn ready(&mut self) {
        assert_eq!(self.line(), "ready");
    }

    /// Signals the child to start.
    pub fn go(&mut self) {
        let stdin = self.process.stdin.as_mut().expect("piped");
        stdin.write_all(b"go\n").expect("the child should read its input");
    }

    /// Reads all remaining output.
    pub fn rest(mut self) -> Vec<String> {
        self.lines.by_ref().map(|line| line.expect("text")).collect()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Reports readiness to the parent and waits for the start signal.
pub fn ready() {
    println!("ready");
    io::stdout().flush().ok();
    io::stdin().read_line(&mut String::new()).ok();
}
