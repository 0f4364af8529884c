//! Real test servers that can be frozen, thawed, killed and restarted.
//!
//! # Invariants
//!
//! 1. A process started here is reaped by its [`Server`], also when the test panics.
//! 2. All processes are spawned by one thread that lives as long as the test process, because the
//!    parent-death signal fires when the spawning *thread* exits.
//! 3. A server counts as started only if the process that answers on its port is the one we started.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU16, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{
    POLL,
    process::{free_cluster_port, free_port, freeze, mortal_command, server_binary, spawn},
    resp::Reply,
    wall_clock::{WallClock, build_shim},
};

/// How long a server may take to answer after its start.
const START_LIMIT: Duration = Duration::from_secs(10);
/// How many ports are tried before a start is given up.
const PORT_ATTEMPTS: usize = 10;

/// A server owned by one test.
///
/// # Drop
///
/// Kills and reaps the process, also a frozen one, and removes its directory.
#[derive(Debug)]
pub struct Server {
    port: AtomicU16,
    args: Vec<String>,
    dir: TempDir,
    /// The configuration file of a sentinel.
    sentinel: Option<String>,
    /// The path of the clock shim, and its offset file.
    clock: Option<(PathBuf, WallClock)>,
    /// `None` while the server is killed.
    child: Mutex<Option<Child>>,
    /// Connections this module made to the present process, which [`Server::total_connections`]
    /// leaves out.
    pub(super) own_connections: AtomicU64,
}

/// The result of a launch attempt.
enum Start {
    Ready,
    /// Something else has the port.
    PortTaken,
}

impl Server {
    /// Starts a server which keeps nothing on disk.
    #[track_caller]
    pub fn start() -> Self {
        Self::with_args(&[])
    }

    /// Starts a server with these arguments after the usual ones, which they override.
    #[track_caller]
    pub fn with_args(args: &[&str]) -> Self {
        Self::launch_one(|| Self::new(args))
    }

    /// Starts a server with an adjustable wall clock.
    #[track_caller]
    pub fn with_clock() -> Self {
        Self::launch_one(|| {
            let mut server = Self::new(&[]);
            let dir = server.dir.path();
            let shim = build_shim(dir).expect("a C compiler, `cc`, to build docker/clock_shim.c");
            server.clock = Some((shim, WallClock::create(dir.join("clock"))));
            server
        })
    }

    /// Combines [`with_args`](Self::with_args) and [`with_clock`](Self::with_clock), using a shim
    /// that is already built.
    #[track_caller]
    pub fn with_shim(args: &[&str], shim: &Path) -> Self {
        Self::launch_one(|| {
            let mut server = Self::new(args);
            let clock = WallClock::create(server.dir.path().join("clock"));
            server.clock = Some((shim.to_owned(), clock));
            server
        })
    }

    /// Starts a sentinel with this configuration.
    #[track_caller]
    pub fn sentinel(conf: &str) -> Self {
        Self::launch_one(|| {
            let mut server = Self::new(&[]);
            server.sentinel = Some(conf.to_owned());
            server
        })
    }

    fn new(args: &[&str]) -> Self {
        Self {
            port: AtomicU16::new(port_for(args)),
            args: args.iter().copied().map(str::to_owned).collect(),
            dir: tempfile::tempdir().expect("a temporary directory"),
            sentinel: None,
            clock: None,
            child: Mutex::new(None),
            own_connections: AtomicU64::new(0),
        }
    }

    #[track_caller]
    fn launch_one(new: impl Fn() -> Self) -> Self {
        for _ in 0..PORT_ATTEMPTS {
            let server = new();
            match server.launch() {
                Start::Ready => return server,
                Start::PortTaken => {}
            }
        }
        panic!("{PORT_ATTEMPTS} ports in a row were taken before the server could have them");
    }

    /// The port it listens on, the same after a restart.
    pub fn port(&self) -> u16 {
        self.port.load(Ordering::Relaxed)
    }

    /// "127.0.0.1:1234"
    pub fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    /// <redis://127.0.0.1:1234>, without a password even if one is required.
    pub fn url(&self) -> String {
        format!("redis://{}", self.addr())
    }

    /// Returns the process ID. Panics if the server was killed.
    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.child().as_ref().expect("the server is killed").id()
    }

    /// Whether the process exists, even if frozen.
    pub fn is_running(&self) -> bool {
        self.child().as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Pauses the process and waits until it has stopped. Connections stay open, and the kernel
    /// still accepts new ones.
    #[track_caller]
    pub fn freeze(&self) {
        freeze(self.pid());
    }

    /// Moves the wall clock by `ms` milliseconds, which may be negative.
    #[track_caller]
    pub fn jump(&self, ms: i64) {
        let (_, clock) = self.clock.as_ref().expect("a server with a clock");
        clock.jump(ms);
    }

    /// Resumes a frozen process, which then handles buffered requests.
    #[track_caller]
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Kills the process, as a crash would, and reaps it. Does nothing if it is killed already.
    pub fn kill(&self) {
        if let Some(mut child) = self.child().take() {
            child.kill().ok();
            child.wait().ok();
        }
    }

    /// Starts the server again on its port with its arguments and directory, after killing it if it
    /// still runs. Its data are gone unless the arguments make it keep them.
    #[track_caller]
    pub fn restart(&self) {
        self.kill();
        let started = Instant::now();
        // Connections of the former process may still hold the port.
        while matches!(self.launch(), Start::PortTaken) {
            assert!(started.elapsed() < START_LIMIT, "port {} stays taken", self.port());
            thread::sleep(POLL);
        }
    }

    /// Restarts the server on a new port, like a rescheduled pod. It keeps its directory, and thus its
    /// sentinel or Cluster node ID. The old port stays reserved for this test process.
    #[track_caller]
    pub fn relocate(&self) {
        self.restart_on(port_for(&self.args));
    }

    /// Restarts the server on a port that this test process has reserved.
    #[track_caller]
    pub fn restart_on(&self, port: u16) {
        self.port.store(port, Ordering::Relaxed);
        self.restart();
    }

    /// Replaces a sentinel with one that has a new port, a new ID and this configuration.
    #[track_caller]
    pub fn replace_sentinel(&self, conf: &str) {
        self.kill();
        fs::write(self.sentinel_file(), conf).expect("a configuration file");
        self.relocate();
    }

    /// Runs a command that must return `OK`.
    #[track_caller]
    pub fn ok(&self, command: &[&str]) {
        assert_eq!(self.command(command), Reply::Text("OK".to_owned()), "{command:?}");
    }

    /// Starts a process and waits until it answers.
    #[track_caller]
    fn launch(&self) -> Start {
        self.own_connections.store(0, Ordering::Relaxed);
        *self.child() = Some(spawn(self.command_line()));
        let started = Instant::now();
        loop {
            if !self.is_running() {
                self.kill();
                let log = self.log();
                assert!(log.contains("Address already in use"), "the server exited:\n{log}");
                return Start::PortTaken;
            }
            if self.answers() {
                return Start::Ready;
            }
            if started.elapsed() >= START_LIMIT {
                self.kill();
                panic!("the server did not answer within {START_LIMIT:?}:\n{}", self.log());
            }
            thread::sleep(POLL);
        }
    }

    fn command_line(&self) -> Command {
        // Log to a file, because an unread pipe would fill up and block the server.
        let log = File::create(self.log_path()).expect("a log file");
        let mut command = mortal_command(server_binary());
        if let Some((shim, clock)) = &self.clock {
            clock.preload(&mut command, shim);
        }
        if let Some(conf) = &self.sentinel {
            let file = self.sentinel_file();
            // Sentinel persists its state in this file.
            if !file.exists() {
                fs::write(&file, conf).expect("a configuration file");
            }
            command.arg(file).arg("--sentinel");
        } else {
            command.args(["--save", "", "--appendonly", "no"]);
        }
        command
            .args(["--bind", "127.0.0.1"])
            .args(["--loglevel", "warning", "--port", &self.port().to_string()])
            .arg("--dir")
            .arg(self.dir.path())
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle of the log file"))
            .stderr(log);
        command
    }

    /// Whether the process we started, and not another one on the same port, serves commands.
    fn answers(&self) -> bool {
        let answers = || -> io::Result<bool> {
            let mut conn = self.open(Duration::from_secs(1))?;
            let pong = conn.command(&["PING"])?;
            let info = conn.command(&["INFO", "server"])?;
            conn.close();
            Ok(is_ready(&pong) && may_come_from(self.pid(), &info))
        };
        answers().unwrap_or(false)
    }

    /// The password its arguments require.
    pub(super) fn password(&self) -> Option<&str> {
        let name = self.args.iter().position(|arg| arg == "--requirepass")?;
        self.args.get(name.checked_add(1)?).map(String::as_str)
    }

    #[track_caller]
    fn signal(&self, signal: Signal) {
        let child = self.child();
        let child = child.as_ref().expect("the server is killed");
        kill_process(Pid::from_child(child), signal).expect("the server takes signals");
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_else(|e| format!("(no log: {e})"))
    }

    fn sentinel_file(&self) -> PathBuf {
        self.dir.path().join("sentinel.conf")
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("server.log")
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        // A test that panicked elsewhere must not keep us from reaping the process.
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn port_for(args: &[impl AsRef<str>]) -> u16 {
    let is_cluster = args.iter().any(|arg| arg.as_ref() == "--cluster-enabled");
    if is_cluster { free_cluster_port() } else { free_port() }
}

/// Whether this reply to PING comes from a server that is done with loading.
fn is_ready(pong: &Reply) -> bool {
    match pong {
        Reply::Text(text) => text == "PONG",
        // An authentication error also shows that the server is serving commands.
        Reply::Error(error) => error.starts_with("NOAUTH") || error.starts_with("NOPERM"),
        Reply::Nil | Reply::Int(_) | Reply::Array(_) => false,
    }
}

/// Whether this `INFO` reply matches `pid`. Assumes a match if `INFO` is refused.
fn may_come_from(pid: u32, info: &Reply) -> bool {
    let expected = format!("process_id:{pid}");
    match info {
        Reply::Text(text) => text.lines().any(|line| line == expected),
        Reply::Error(_) => true,
        Reply::Nil | Reply::Int(_) | Reply::Array(_) => false,
    }
}
