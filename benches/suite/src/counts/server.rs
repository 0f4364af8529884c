//! A Redis server under callgrind.

use std::{
    assert_matches,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use super::callgrind::Profile;
use crate::support::{
    Conn, Reply, eventually,
    process::{free_port, server_binary, spawn},
};

/// Implements `ECHO`, which no client sends. Redis exports the symbol even when it is stripped.
const BOUNDARY: &str = "echoCommand";
const TIMEOUT: Duration = Duration::from_mins(1);
/// Long, because each poll adds to the count.
const EXPIRY_POLL: Duration = Duration::from_secs(1);
/// An upper bound on the keys that belong to no lock, such as the marker.
const FLEET_KEYS: i64 = 8;

/// Killed on drop.
pub struct CountedServer {
    process: Child,
    address: String,
    control: Option<Conn>,
}

impl CountedServer {
    pub fn start(profile: &Profile, arguments: &[&str]) -> Self {
        let port = free_port().to_string();
        let mut command = profile.command(&server_binary(), BOUNDARY, None);
        command.args(["--bind", "127.0.0.1", "--port", &port, "--save", "", "--appendonly", "no"]);
        command.args(arguments).current_dir(profile.directory());
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut server =
            Self { process: spawn(command), address: format!("127.0.0.1:{port}"), control: None };
        eventually("Redis to start under callgrind", TIMEOUT, || {
            assert_matches!(server.process.try_wait(), Ok(None), "Redis exited under callgrind");
            server.control = Conn::open(&server.address, TIMEOUT).ok();
            server.control.is_some()
        });
        server.send(&["PING"]);
        server
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Starts or ends the count.
    pub fn boundary(&mut self) {
        self.send(&["ECHO", "boundary"]);
    }

    /// Waits until the server has deleted the token counters.
    pub fn wait_for_expiry(&mut self) {
        let started = Instant::now();
        while self.send(&["DBSIZE"]).into_int() > FLEET_KEYS {
            assert!(started.elapsed() < TIMEOUT, "the token counters did not expire");
            thread::sleep(EXPIRY_POLL);
        }
    }

    fn send(&mut self, command: &[&str]) -> Reply {
        self.control.as_mut().expect("connected").command(command).expect("a reply")
    }
}

impl Drop for CountedServer {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
