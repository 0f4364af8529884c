//! A test etcd cluster whose members can be frozen, killed and restarted.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::process::{find_on_path, free_port, freeze, mortal_command, spawn};

/// Names the `etcd` binary to test against; without it, the one on the PATH.
const BINARY_VARIABLE: &str = "QUORUMLOCK_ETCD";
/// How long a start or an election may take, on a machine that is busy with other tests.
const START_LIMIT: Duration = Duration::from_mins(1);

/// Members on loopback ports.
///
/// # Drop
///
/// Kills and reaps all of them, and removes their data.
#[derive(Debug)]
pub struct Etcds {
    members: Vec<Member>,
    /// The scheme of the client URLs.
    scheme: &'static str,
    data: TempDir,
}

#[derive(Debug)]
struct Member {
    port: u16,
    arguments: Vec<String>,
    /// `None` while it is killed.
    child: Mutex<Option<Child>>,
}

impl Etcds {
    /// Starts `count` members and waits for a leader. Disables fsync because tests share the disk.
    #[track_caller]
    pub fn start(count: usize) -> Self {
        Self::with_args(count, &["--unsafe-no-fsync"])
    }

    /// Starts members with these arguments after the usual ones.
    #[track_caller]
    pub fn with_args(count: usize, more: &[&str]) -> Self {
        let etcds = Self::launch(count, "http", more);
        etcds.wait_until_healthy();
        etcds
    }

    /// Starts one member with these certificate and key files, without waiting for readiness.
    #[track_caller]
    pub fn with_tls([certificate, key]: &[String; 2]) -> Self {
        let arguments = ["--unsafe-no-fsync", "--cert-file", certificate, "--key-file", key];
        Self::launch(1, "https", &arguments)
    }

    /// Like [`with_tls`](Self::with_tls), but clients must present the same certificate.
    #[track_caller]
    pub fn with_mutual_tls(files: &[String; 2]) -> Self {
        Self::with_client_ca(files, &files[0])
    }

    /// Like [`with_tls`](Self::with_tls), but clients must present a certificate of this CA.
    #[track_caller]
    pub fn with_client_ca([certificate, key]: &[String; 2], ca: &str) -> Self {
        Self::launch(
            1,
            "https",
            &[
                "--unsafe-no-fsync",
                "--cert-file",
                certificate,
                "--key-file",
                key,
                "--client-cert-auth",
                "--trusted-ca-file",
                ca,
            ],
        )
    }

    #[track_caller]
    fn launch(count: usize, scheme: &'static str, more: &[&str]) -> Self {
        let data = tempfile::tempdir().expect("a temporary directory");
        let mut ports = BTreeSet::new();
        while ports.len() < count.saturating_mul(2) {
            ports.insert(free_port());
        }
        let ports: Vec<u16> = ports.into_iter().collect();
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let (peers, clients) = ports.split_at(count);
        let all = peers.iter().enumerate();
        let all: Vec<String> =
            all.map(|(index, port)| format!("m{index}={}", url(*port))).collect();
        let members = peers.iter().zip(clients).enumerate().map(|(index, (peer, port))| {
            let peer = url(*peer);
            let client = format!("{scheme}://127.0.0.1:{port}");
            let folder = data.path().join(format!("m{index}")).display().to_string();
            let arguments = [
                ["--name", &format!("m{index}")],
                ["--data-dir", &folder],
                ["--initial-cluster", &all.join(",")],
                ["--listen-peer-urls", &peer],
                ["--initial-advertise-peer-urls", &peer],
                ["--listen-client-urls", &client],
                ["--advertise-client-urls", &client],
                // The default cost makes each login take most of a request's timeout under load.
                ["--bcrypt-cost", "4"],
            ];
            let arguments = arguments.as_flattened().iter().chain(more);
            let arguments = arguments.map(ToString::to_string).collect();
            let member = Member { port: *port, arguments, child: Mutex::default() };
            member.start();
            member
        });
        Self { members: members.collect(), scheme, data }
    }

    /// Starts another member, without waiting for readiness. `peer` is the URL with which the cluster has added it.
    pub fn join(&mut self, peer: &str) {
        let (name, port) = (format!("m{}", self.members.len()), free_port());
        let client = format!("{}://127.0.0.1:{port}", self.scheme);
        let mut arguments = self.members[0].arguments.iter();
        let cluster = arguments.find(|argument| argument.starts_with("m0=")).expect("a cluster");
        let arguments = [
            ["--name", &name],
            ["--data-dir", &self.data.path().join(&name).display().to_string()],
            ["--initial-cluster", &format!("{cluster},{name}={peer}")],
            ["--initial-cluster-state", "existing"],
            ["--listen-peer-urls", peer],
            ["--initial-advertise-peer-urls", peer],
            ["--listen-client-urls", &client],
            ["--advertise-client-urls", &client],
        ]
        .map(|pair| pair.map(str::to_owned));
        let member = Member { port, arguments: arguments.concat(), child: Mutex::default() };
        member.start();
        self.members.push(member);
    }

    /// Waits until every member that runs has a leader.
    #[track_caller]
    pub fn wait_until_healthy(&self) {
        let started = Instant::now();
        let running = || self.members.iter().filter(|member| member.child().is_some());
        while !running().all(Member::is_healthy) {
            assert!(started.elapsed() < START_LIMIT, "etcd has no leader");
            thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn urls(&self) -> Vec<String> {
        let url = |member: &Member| format!("{}://127.0.0.1:{}", self.scheme, member.port);
        self.members.iter().map(url).collect()
    }

    pub fn port(&self, index: usize) -> u16 {
        self.members[index].port
    }

    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|member| member.child().as_ref().map(Child::id)).collect()
    }

    /// The number of calls to a gRPC method that a member has received since it started.
    #[track_caller]
    pub fn calls(&self, index: usize, method: &str) -> u64 {
        let series = format!("grpc_server_started_total{{grpc_method=\"{method}\"");
        self.metric(index, &series).expect("a counter")
    }

    /// The value of the first series with this prefix, if the member replies.
    pub fn metric(&self, index: usize, series: &str) -> Option<u64> {
        let metrics = self.members[index].http_get("/metrics").ok()?;
        metrics.lines().find(|line| line.starts_with(series))?.rsplit(' ').next()?.parse().ok()
    }

    /// Pauses a member. Its connections stay open.
    #[track_caller]
    pub fn freeze(&self, index: usize) {
        freeze(self.members[index].child().as_ref().expect("the member is killed").id());
    }

    #[track_caller]
    pub fn thaw(&self, index: usize) {
        self.members[index].signal(Signal::CONT);
    }

    /// Kills a member, as a crash would.
    pub fn kill(&self, index: usize) {
        self.members[index].kill();
    }

    /// Starts a killed member again, with its data.
    pub fn restart(&self, index: usize) {
        self.members[index].start();
    }

    /// Copies the data of all members.
    #[track_caller]
    pub fn back_up(&self) -> TempDir {
        let backup = tempfile::tempdir().expect("a temporary directory");
        let running = || self.members.iter().filter(|member| member.child().is_some());
        self.pids().into_iter().for_each(freeze);
        copy_directory(self.data.path(), backup.path()).expect("a copy of the data");
        running().for_each(|member| member.signal(Signal::CONT));
        backup
    }

    /// Restarts all members from a backup.
    #[track_caller]
    pub fn restore(&self, backup: &TempDir) {
        self.members.iter().for_each(Member::kill);
        fs::remove_dir_all(self.data.path()).expect("the data is removed");
        copy_directory(backup.path(), self.data.path()).expect("a copy of the backup");
        self.members.iter().for_each(Member::start);
        self.wait_until_healthy();
    }
}

/// Copies a data directory, without etcd's preallocated temporary files.
fn copy_directory(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if source.is_dir() {
            copy_directory(&source, &target)?;
        } else if source.extension().is_none_or(|extension| extension != "tmp") {
            fs::copy(source, target)?;
        }
    }
    Ok(())
}

impl Member {
    fn start(&self) {
        let named = env::var_os(BINARY_VARIABLE).map(PathBuf::from);
        let binary = named.or_else(|| find_on_path("etcd")).unwrap_or_else(|| {
            panic!(
                "these tests need etcd: install it (Debian and Ubuntu: `apt-get install etcd-server`), \
                 or set {BINARY_VARIABLE} to the path of its binary"
            )
        });
        let mut command = mortal_command(binary);
        command.args(&self.arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        *self.child() = Some(spawn(command));
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[track_caller]
    fn signal(&self, signal: Signal) {
        let child = self.child();
        let child = child.as_ref().expect("the member is killed");
        kill_process(Pid::from_child(child), signal).expect("the member takes signals");
    }

    fn kill(&self) {
        if let Some(mut child) = self.child().take() {
            child.kill().ok();
            child.wait().ok();
        }
    }

    fn is_healthy(&self) -> bool {
        self.http_get("/health").is_ok_and(|response| response.contains("\"true\""))
    }

    fn http_get(&self, path: &str) -> std::io::Result<String> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}
