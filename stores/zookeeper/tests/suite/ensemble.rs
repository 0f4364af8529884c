//! Three servers on loopback, which are killed when the value is dropped.

use std::{
    cell::RefCell,
    env,
    fmt::Write,
    fs::{self, File},
    hash::{BuildHasher, RandomState},
    net::TcpListener,
    process::{Child, Command, Stdio},
    time::Duration,
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Mutex, MutexGuard},
    time::timeout,
};
use zookeeper_client::Client;

use crate::support::eventually;

/// One ensemble runs at a time, to keep the number of JVMs small.
static TURN: Mutex<()> = Mutex::const_new(());

const JAVA_OPTIONS: &str = "-Xmx192m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData \
    -XX:+DisableAttachMechanism -Dzookeeper.jmx.log4j.disable=true -Dzookeeper.enforceQuota=true";
const SETTINGS: &str = "clientPortAddress=127.0.0.1\ntickTime=500\ninitLimit=40\nsyncLimit=20\n\
    maxClientCnxns=0\nadmin.enableServer=false\n4lw.commands.whitelist=srvr,dump\n\
    forceSync=no\npreAllocSize=1024\n";

pub(crate) struct Ensemble {
    servers: [RefCell<Option<Server>>; 3],
    ports: Vec<u16>,
    directory: TempDir,
    _turn: MutexGuard<'static, ()>,
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Ensemble {
    pub(crate) async fn start() -> Self {
        Self::start_after_epoch(0).await
    }

    pub(crate) async fn start_after_epoch(epoch: u32) -> Self {
        let turn = TURN.lock().await;
        let (ports, directory) = (free_ports(9), TempDir::new().unwrap());
        let mut settings = SETTINGS.to_owned();
        for id in 0..3 {
            let (quorum, election) = (ports[3 + id], ports[6 + id]);
            writeln!(settings, "server.{id}=127.0.0.1:{quorum}:{election}").unwrap();
        }
        for (id, port) in ports[..3].iter().enumerate() {
            let data = directory.path().join(id.to_string());
            fs::create_dir_all(data.join("version-2")).unwrap();
            fs::write(data.join("myid"), id.to_string()).unwrap();
            for file in ["version-2/currentEpoch", "version-2/acceptedEpoch"] {
                fs::write(data.join(file), epoch.to_string()).unwrap();
            }
            let own = format!("dataDir={}\nclientPort={port}\n", data.display());
            fs::write(data.join("zoo.cfg"), own + &settings).unwrap();
        }
        let ensemble = Self { servers: Default::default(), ports, directory, _turn: turn };
        ensemble.restore().await;
        ensemble
    }

    pub(crate) fn address(&self) -> String {
        [0, 1, 2].map(|id| self.address_of(id)).join(",")
    }

    pub(crate) fn address_of(&self, id: usize) -> String {
        format!("127.0.0.1:{}", self.ports[id])
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(&self.address()).await.unwrap()
    }

    /// Starts the servers that are not running, and waits until all of them serve clients.
    pub(crate) async fn restore(&self) {
        for (id, server) in self.servers.iter().enumerate() {
            server.borrow_mut().get_or_insert_with(|| self.spawn(id));
        }
        eventually("a quorum of all servers", async || {
            let mut is_serving = true;
            for id in 0..3 {
                self.assert_running(id);
                is_serving &= self.command(id, "srvr").await.contains("Mode: ");
            }
            is_serving
        })
        .await;
    }

    pub(crate) async fn leader(&self) -> usize {
        let mut id = 0;
        eventually("a leader", async || {
            id = (id + 1) % 3;
            self.command(id, "srvr").await.contains("Mode: leader")
        })
        .await;
        id
    }

    /// Kills the leader, and waits for its successor.
    pub(crate) async fn replace_leader(&self) {
        self.kill(self.leader().await);
        self.leader().await;
    }

    pub(crate) fn kill(&self, id: usize) {
        self.servers[id].take();
    }

    /// Stops a server without closing its connections.
    pub(crate) async fn pause(&self, id: usize) {
        let pid = self.servers[id].borrow().as_ref().unwrap().0.id().to_string();
        let kill = Command::new("sh").args(["-c", "kill -STOP $0", &pid]).status();
        assert!(kill.unwrap().success());
        let is_paused = async || self.try_command(id, "srvr").await.is_none();
        eventually("the server to stop", is_paused).await;
    }

    /// A dump is not atomic, and can miss a session whose timeout is being reset.
    pub(crate) async fn has_session(&self, session: i64) -> bool {
        let (mut dumps, leader) = (String::new(), self.leader().await);
        eventually("five dumps", async || {
            dumps += &self.command(leader, "dump").await;
            dumps.matches("SessionTracker dump").count() == 5
        })
        .await;
        dumps.contains(&format!("\t{session:#x}\n"))
    }

    async fn command(&self, id: usize, word: &str) -> String {
        self.try_command(id, word).await.unwrap_or_default()
    }

    async fn try_command(&self, id: usize, word: &str) -> Option<String> {
        let exchange = async {
            let mut stream = TcpStream::connect(self.address_of(id)).await.ok()?;
            stream.write_all(word.as_bytes()).await.ok()?;
            let mut reply = String::new();
            stream.read_to_string(&mut reply).await.ok().map(|_| reply)
        };
        timeout(Duration::from_secs(2), exchange).await.ok()?
    }

    fn spawn(&self, id: usize) -> Server {
        let data = self.directory.path().join(id.to_string());
        let classpath = env::var("QUORUMLOCK_ZOOKEEPER");
        let log = File::create(data.join("log")).unwrap();
        let child = Command::new("java")
            .args(JAVA_OPTIONS.split(' '))
            .args(["-cp", classpath.as_deref().unwrap_or("/usr/share/java/zookeeper.jar")])
            .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
            .arg(data.join("zoo.cfg"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        Server(child.expect("cannot start java; run tests/run"))
    }

    fn assert_running(&self, id: usize) {
        if let Some(status) = self.servers[id].borrow_mut().as_mut().unwrap().0.try_wait().unwrap()
        {
            let log = fs::read_to_string(self.directory.path().join(format!("{id}/log"))).unwrap();
            panic!("server {id} ended with {status}; run tests/run\n{log}");
        }
    }
}

/// The ports are below the ephemeral range, so no outgoing connection takes one during a restart.
fn free_ports(count: usize) -> Vec<u16> {
    let first = 10_000 + u16::try_from(RandomState::new().hash_one(()) % 20_000).unwrap();
    (first..).filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).take(count).collect()
}
