//! One server, in a process or a container. Its configuration and data outlast a restart.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use super::docker::{Container, Image};
use crate::support::{Conn, Reply, Server, eventually};

/// Allows for an overloaded machine.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Persistence {
    None,
    Snapshots,
    /// An append-only file, which the server writes before it replies. Killing it loses nothing.
    Log,
    /// The same with the `fsync` that `trust_durability` requires.
    SyncedLog,
}

impl Persistence {
    pub(super) fn config(self) -> &'static str {
        // A backup must not coincide with a rewrite.
        match self {
            Self::None => "save \"\"",
            Self::Snapshots => "save 3600 1\nsave 300 100\nsave 60 10000",
            Self::Log => "save \"\"\nappendonly yes\nappendfsync no\nauto-aof-rewrite-percentage 0",
            Self::SyncedLog => "save \"\"\nappendonly yes\nappendfsync always",
        }
    }
}

pub(super) enum Runtime {
    /// With the path of the clock shim.
    Process(PathBuf),
    Docker(Image),
}

enum Host {
    Process(Server),
    Docker(Container),
}

pub(super) struct Node {
    host: Host,
    /// Contains `node.conf`, `data` and `backup`.
    dir: PathBuf,
}

impl Node {
    pub(super) fn start(runtime: &Runtime, dir: PathBuf, config: &str) -> Self {
        let (data, file) = (dir.join("data"), dir.join("node.conf"));
        fs::create_dir_all(&data).unwrap();
        fs::write(&file, format!("dir \"{}\"\n{config}", data.display())).unwrap();
        let args = ["--include", file.to_str().unwrap()];
        let host = match runtime {
            Runtime::Process(shim) => Host::Process(Server::with_shim(&args, shim)),
            Runtime::Docker(image) => Host::Docker(Container::start(image, &dir, &args)),
        };
        let node = Self { host, dir };
        node.wait_until_ready();
        node
    }

    pub(super) fn port(&self) -> u16 {
        match &self.host {
            Host::Process(server) => server.port(),
            Host::Docker(container) => container.port(),
        }
    }

    pub(super) fn freeze(&self) {
        match &self.host {
            Host::Process(server) => server.freeze(),
            Host::Docker(container) => container.signal("STOP"),
        }
    }

    pub(super) fn thaw(&self) {
        match &self.host {
            Host::Process(server) => server.thaw(),
            Host::Docker(container) => container.signal("CONT"),
        }
    }

    pub(super) fn kill(&self) {
        match &self.host {
            Host::Process(server) => server.kill(),
            Host::Docker(container) => container.stop(0),
        }
    }

    /// Stops the server cleanly, so that it saves its data if it has any persistence.
    pub(super) fn shut_down(&self) {
        match &self.host {
            Host::Process(server) => {
                let _connection = server.send(&["SHUTDOWN"]);
                eventually("the shutdown", TIMEOUT, || !server.is_running());
            }
            Host::Docker(container) => container.stop(TIMEOUT.as_secs()),
        }
    }

    pub(super) fn start_again(&self) {
        match &self.host {
            Host::Process(server) => server.restart(),
            Host::Docker(container) => container.start_again(),
        }
        self.wait_until_ready();
    }

    pub(super) fn step_clock(&self, ms: i64) {
        match &self.host {
            Host::Process(server) => server.jump(ms),
            Host::Docker(container) => container.clock.jump(ms),
        }
    }

    /// Runs a command whose words are separated by spaces, and which must succeed.
    pub(super) fn run(&self, command: &str) {
        let reply = self.try_run(command);
        assert!(reply.as_ref().is_some_and(is_success), "{command} returned {reply:?}");
    }

    /// Changes a parameter of the running server and in its configuration file.
    pub(super) fn configure(&self, name: &str, value: &str) {
        self.run(&format!("CONFIG SET {name} {value}"));
        let mut file = File::options().append(true).open(self.dir.join("node.conf")).unwrap();
        writeln!(file, "{name} {value}").unwrap();
    }

    pub(super) fn back_up(&self) {
        self.run("SAVE");
        replace(&self.dir.join("backup"), &self.dir.join("data"));
    }

    /// Replaces the files of the stopped server with the last backup.
    pub(super) fn restore(&self) {
        replace(&self.dir.join("data"), &self.dir.join("backup"));
    }

    pub(super) fn snapshot(&self) -> PathBuf {
        self.dir.join("data/dump.rdb")
    }

    pub(super) fn try_run(&self, command: &str) -> Option<Reply> {
        let mut connection = Conn::open(&format!("127.0.0.1:{}", self.port()), TIMEOUT).ok()?;
        connection.command(&command.split(' ').collect::<Vec<_>>()).ok()
    }

    fn wait_until_ready(&self) {
        eventually("the server", TIMEOUT, || self.try_run("PING").as_ref().is_some_and(is_success));
    }
}

fn is_success(reply: &Reply) -> bool {
    !matches!(reply, Reply::Error(_))
}

fn replace(target: &Path, source: &Path) {
    fs::remove_dir_all(target).ok();
    assert!(Command::new("cp").arg("-R").args([source, target]).status().unwrap().success());
}
