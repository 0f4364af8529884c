//! Consul servers on loopback, and the helpers that the tests share.

use std::{
    env,
    fs::{self, File},
    net::{TcpListener, UdpSocket},
    path::Path,
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use quorumlock::{
    LockGuard, Locker, LockerBuilder,
    store::{Entry, Probe, Store},
};
use quorumlock_consul::{ConsulStore, ConsulStoreBuilder};
use reqwest::{Client, Method};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const HOUR: Duration = Duration::from_hours(1);
/// Bounds every wait for a condition.
pub(crate) const LIMIT: Duration = Duration::from_secs(90);

/// A server that is killed on drop.
pub(crate) struct Server {
    process: Child,
    directory: TempDir,
    client: Client,
    pub(crate) address: String,
    pub(crate) gossip: String,
    pub(crate) raft: String,
    /// The token of the test's own requests.
    pub(crate) token: String,
}

impl Server {
    /// Starts a cluster of one server, and waits until it grants locks.
    pub(crate) async fn start(settings: Value) -> Self {
        let server = Self::spawn(settings);
        server.ready().await;
        server
    }

    pub(crate) fn spawn(settings: Value) -> Self {
        let (directory, [http, raft, gossip]) = (TempDir::new().unwrap(), [(); 3].map(|()| port()));
        let mut config = json!({
            "server": true,
            "bootstrap_expect": 1,
            "node_name": format!("node-{http}"),
            "data_dir": "data",
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "disable_update_check": true,
            "log_level": "warn",
            "performance": { "raft_multiplier": 1 },
            "ports": { "http": http, "server": raft, "serf_lan": gossip, "serf_wan": -1, "dns": -1 },
        });
        if has_grpc_tls() {
            config["ports"]["grpc_tls"] = json!(-1);
        }
        // Consul merges the files in this order.
        for (name, content) in [("1.json", config), ("2.json", settings)] {
            fs::write(directory.path().join(name), content.to_string()).unwrap();
        }
        Self {
            process: launch(directory.path()),
            directory,
            client: http_client(),
            address: format!("http://127.0.0.1:{http}"),
            gossip: format!("127.0.0.1:{gossip}"),
            raft: format!("127.0.0.1:{raft}"),
            token: String::new(),
        }
    }

    pub(crate) async fn ready(&self) {
        let store = self.store().token(&self.token).build().unwrap();
        eventually("a ready server", async || store.probe(&Probe::default()).await.is_ok()).await;
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }

    pub(crate) fn restart(&mut self) {
        self.kill();
        self.process = launch(self.directory.path());
    }

    pub(crate) fn store(&self) -> ConsulStoreBuilder {
        ConsulStore::builder(&self.address)
    }

    /// Returns `None` if the request fails.
    pub(crate) async fn call(&self, method: Method, path: &str, body: String) -> Option<Value> {
        let request = self.client.request(method, format!("{}/v1/{path}", self.address));
        let reply = request.header("X-Consul-Token", &self.token).body(body).send().await.ok()?;
        reply.error_for_status().ok()?.json().await.ok()
    }

    pub(crate) async fn get(&self, path: &str) -> Option<Value> {
        self.call(Method::GET, path, String::new()).await
    }

    pub(crate) async fn put(&self, path: &str, body: Value) -> Value {
        self.call(Method::PUT, path, body.to_string()).await.expect(path)
    }

    pub(crate) async fn sessions(&self) -> Vec<Value> {
        serde_json::from_value(self.get("session/list").await.unwrap()).unwrap()
    }

    /// Returns the session and the JSON value of a key.
    pub(crate) async fn pair(&self, path: &str) -> (Option<String>, Value) {
        let pair = &self.get(&format!("kv/{path}")).await.expect(path)[0];
        let value = STANDARD.decode(pair["Value"].as_str().unwrap()).unwrap();
        (pair["Session"].as_str().map(str::to_owned), serde_json::from_slice(&value).unwrap())
    }

    /// Makes an entry look as if its writer's clock had been this far behind.
    pub(crate) async fn backdate(&self, path: &str, by: Duration) {
        let (_, mut value) = self.pair(path).await;
        let by = u64::try_from(by.as_millis()).unwrap();
        value["written_ms"] = json!(value["written_ms"].as_u64().unwrap() - by);
        self.put(&format!("kv/{path}?flags=3304740253564472344"), value).await;
    }

    /// Ends the session of a key early, as the deregistration of its node does.
    pub(crate) async fn invalidate(&self, path: &str) {
        let session = self.pair(path).await.0.unwrap();
        self.put(&format!("session/destroy/{session}"), Value::Null).await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("{}:\n{}", self.address, lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

/// Returns a command that ignores the `CONSUL_` and proxy variables of the environment.
pub(crate) fn consul() -> Command {
    let mut command = Command::new(env::var_os("QUORUMLOCK_CONSUL").unwrap_or("consul".into()));
    command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("CHECKPOINT_DISABLE", "1").stdin(Stdio::null());
    command
}

fn launch(directory: &Path) -> Child {
    let log = File::options().create(true).append(true).open(directory.join("log")).unwrap();
    let mut command = consul();
    command.args(["agent", "-disable-host-node-id", "-config-dir=."]).current_dir(directory);
    command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

/// From version 1.14, a server listens on a fixed port for gRPC unless that is disabled.
fn has_grpc_tls() -> bool {
    let output = consul().arg("version").output().expect("consul is missing; use tests/run");
    let text = String::from_utf8(output.stdout).unwrap();
    let numbers = text.trim_start_matches("Consul v").split('.').take(2);
    numbers.map(|number| number.parse().unwrap()).collect::<Vec<u32>>() >= vec![1, 14]
}

/// Returns a free port below the ephemeral range, where no connection takes it during a restart.
pub(crate) fn port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let offset = (process::id() % 100 * 100 + NEXT.fetch_add(1, Ordering::Relaxed)) % 10_000;
        let address = ("127.0.0.1", u16::try_from(10_000 + offset).unwrap());
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return address.1;
        }
    }
}

pub(crate) fn http_client() -> Client {
    let builder = Client::builder().no_proxy().timeout(LIMIT);
    #[cfg(feature = "rustls")]
    let builder = {
        #[allow(deprecated, reason = "the store uses this provider")]
        rustls::crypto::ring::default_provider().install_default().ok();
        builder.tls_certs_only([])
    };
    builder.build().unwrap()
}

pub(crate) fn locker(store: ConsulStoreBuilder) -> LockerBuilder {
    Locker::builder()
        .store(store.build().unwrap())
        .max_ttl(HOUR)
        .wait_timeout(LIMIT)
        .connect_timeout(LIMIT)
}

pub(crate) fn lock(holder: &str, ttl: Duration) -> Entry {
    Entry::new(Some(holder.to_owned()), ttl, "")
}

pub(crate) async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < LIMIT, "timed out waiting for {what}");
        sleep(SECOND / 20).await;
    }
}

/// Waits for the next successful renewal.
pub(crate) async fn renewed(guard: &LockGuard) {
    let mut previous = guard.remaining();
    eventually("a renewal", async || {
        let remaining = guard.remaining();
        assert!(!remaining.is_zero(), "lost {guard:?}");
        remaining > std::mem::replace(&mut previous, remaining)
    })
    .await;
}

pub(crate) async fn assert_contended(locker: &Locker, name: &str) {
    let error = locker.try_acquire(name).await.unwrap_err();
    assert!(error.is_contended(), "{error}");
}
