//! Test servers for PostgreSQL and `PgBouncer`, each in a temporary directory.
//!
//! # Invariants
//!
//! 1. [`Postgres`] stops and reaps its process, even if the test panics. With `setpriv`, the server
//!    also stops if the test process is killed.
//! 2. Servers listen only on a Unix socket and on 127.0.0.1.
//! 3. The servers of one test have different system identifiers, except for standbys.

mod user;
mod programs;
mod clients;
pub mod pgbouncer;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use self::{
    programs::{binary, launch, output_of},
    user::Unprivileged,
};
use crate::process::{Templates, free_port, freeze_if_alive};

const SUPERUSER: &str = "quorumlock";
/// The shutdown timeout.
const STOP_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);

/// Additional variables for a server's process.
pub type Environment = Vec<(&'static str, PathBuf)>;

/// A PostgreSQL server owned by one test.
///
/// # Drop
///
/// Stops and reaps the process, and removes its directory.
#[derive(Debug)]
pub struct Postgres {
    child: Mutex<Option<Child>>,
    port: u16,
    dir: TempDir,
    environment: Environment,
}

impl Postgres {
    /// Starts a server without durability, and waits until it is ready.
    #[track_caller]
    pub fn start() -> Self {
        Self::with_settings(&[])
    }

    /// Like [`start`](Self::start), with further lines of `postgresql.conf`, such as `fsync=on`.
    #[track_caller]
    pub fn with_settings(settings: &[&str]) -> Self {
        Self::with_environment(settings, Vec::new())
    }

    #[track_caller]
    pub fn with_environment(settings: &[&str], environment: Environment) -> Self {
        let server = Self::without_data(environment);
        initialize(&Unprivileged::find(), &server.data());
        let defaults = [
            "listen_addresses='127.0.0.1'",
            "fsync=off",
            "synchronous_commit=off",
            "full_page_writes=off",
            "shared_buffers=16MB",
            "dynamic_shared_memory_type=mmap",
            "search_path=public",
        ];
        server.write("postgresql.conf", &[&defaults, settings].concat().join("\n"));
        server.restart();
        server
    }

    /// Starts an asynchronous standby that replicates from `port`, which is a server or its proxy.
    pub fn standby_of(port: u16) -> Self {
        Self::standby_with_environment(port, Vec::new())
    }

    pub fn standby_with_environment(port: u16, environment: Environment) -> Self {
        let server = Self::without_data(environment);
        let mut command = Unprivileged::find().command(&binary("pg_basebackup"), None);
        command.args(["-d", &url_of(port), "-R", "--no-sync", "--checkpoint=fast", "-D"]);
        output_of(command.arg(server.data()));
        server.restart();
        server
    }

    /// Restarts the server as a standby without a primary.
    pub fn demote(&self) {
        self.write("standby.signal", "");
        self.restart();
    }

    fn without_data(environment: Environment) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        Unprivileged::find().give(dir.path());
        Self { child: Mutex::default(), port: free_port(), dir, environment }
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Writes a private file in the data directory, and returns its path.
    pub fn write(&self, name: &str, contents: &str) -> String {
        let path = self.data().join(name);
        fs::write(&path, contents).expect("a writable data directory");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("our own file");
        Unprivileged::find().give(&path);
        path.display().to_string()
    }

    /// Shuts the server down cleanly if it is running, and starts it.
    #[track_caller]
    pub fn restart(&self) {
        self.stop(Signal::INT);
        let mut command = Unprivileged::find().command(&binary("postgres"), Some("QUIT"));
        command
            .envs(self.environment.iter().cloned())
            .arg("-D")
            .arg(self.data())
            .arg("-k")
            .arg(self.dir.path())
            .args(["-p", &self.port.to_string()]);
        *self.child.lock().unwrap() = Some(launch(command, self.dir.path(), || self.is_ready()));
    }

    /// Shuts the server down immediately, so that the next start performs crash recovery.
    pub fn crash(&self) {
        // Unlike SIGKILL, SIGQUIT stops all server processes and frees their shared memory.
        self.stop(Signal::QUIT);
    }

    /// Shuts the server down cleanly.
    pub fn shut_down(&self) {
        self.stop(Signal::INT);
    }

    fn stop(&self, signal: Signal) {
        self.thaw();
        let Some(mut child) = self.child.lock().unwrap().take() else { return };
        kill_process(Pid::from_child(&child), signal).ok();
        let started = Instant::now();
        while matches!(child.try_wait(), Ok(None)) && started.elapsed() < STOP_LIMIT {
            thread::sleep(POLL);
        }
        child.kill().ok();
        child.wait().ok();
    }

    pub fn freeze(&self) {
        // A backend may exit at any time.
        self.for_each_process(freeze_if_alive);
    }

    pub fn thaw(&self) {
        self.for_each_process(|id| {
            kill_process(Pid::from_raw(id.try_into().unwrap()).unwrap(), Signal::CONT).ok();
        });
    }

    /// Visits the postmaster before listing its children, so that a frozen server forks no more.
    /// Each child has its own process group.
    fn for_each_process(&self, visit: impl Fn(u32)) {
        let Some(child) = &*self.child.lock().unwrap() else { return };
        visit(child.id());
        let id = child.id().to_string();
        let children = fs::read(format!("/proc/{id}/task/{id}/children"))
            .or_else(|_| {
                Command::new("pgrep").args(["-P", &id]).output().map(|output| output.stdout)
            })
            .expect("/proc or pgrep");
        for id in String::from_utf8_lossy(&children).split_whitespace() {
            visit(id.parse().unwrap());
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn tcp_url(&self) -> String {
        url_of(self.port)
    }

    /// Returns the URL of the Unix socket, in the form that sqlx accepts.
    pub fn url(&self) -> String {
        format!(
            "postgres:///postgres?user={SUPERUSER}&port={}&host={}",
            self.port,
            self.dir.path().display()
        )
    }

    /// Reads the server status from the last line of the PID file.
    fn is_ready(&self) -> bool {
        let file = fs::read_to_string(self.dir.path().join("data/postmaster.pid"));
        file.is_ok_and(|text| text.lines().nth(7).is_some_and(|state| state.trim() == "ready"))
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// The superuser's URL for a server or proxy on this port.
pub fn url_of(port: u16) -> String {
    format!("postgres://{SUPERUSER}@127.0.0.1:{port}/postgres")
}

#[track_caller]
fn initialize(user: &Unprivileged, data: &Path) {
    static TEMPLATES: Templates = Templates::new("postgres");
    let options = [
        "--username",
        SUPERUSER,
        "--auth=trust",
        "--encoding=UTF8",
        "--no-locale",
        "--no-sync",
        "--no-instructions",
        "--wal-segsize=1",
    ];
    TEMPLATES.create(data, &binary("postgres"), &options, || {
        output_of(user.command(&binary("initdb"), None).args(options).arg("-D").arg(data));
    });
}
