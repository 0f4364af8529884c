//! Runs etcd and kube-apiserver on loopback, with the Role from the README.

use std::{
    cell::RefCell,
    fs::{self, File},
    net::TcpListener,
    process::{Child, Command},
    thread,
};

use http::Request;
use kube::{Client, Config, config::Kubeconfig};
use quorumlock_kubernetes::KubernetesStore;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

use crate::eventually;

pub(crate) const NAMESPACE: &str = "app";
const ADMIN_TOKEN: &str = "test-admin";

/// Clusters run one at a time, so that they neither starve each other nor race for ports.
static TURN: Mutex<()> = Mutex::const_new(());

/// A child process that is killed on drop.
pub(crate) struct Process {
    child: Child,
    log: String,
}

impl Process {
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn assert_running(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None, "see the end of {}", self.log);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
        if thread::panicking() {
            let log = self.log();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("{}:\n{}", self.log, lines[lines.len().saturating_sub(5)..].join("\n"));
        }
    }
}

pub(crate) struct Cluster {
    api_server: RefCell<Option<Process>>,
    etcd: Option<Process>,
    etcd_url: String,
    port: u16,
    /// The token of the README's service account.
    token: String,
    dir: TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        let turn = TURN.lock().await;
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [port, client, peer] = listeners.map(|listener| listener.local_addr().unwrap().port());
        let [url, peer] = [client, peer].map(|port| format!("http://127.0.0.1:{port}"));
        let mut cluster = Self {
            api_server: RefCell::default(),
            etcd: None,
            etcd_url: url.clone(),
            port,
            token: String::new(),
            dir: TempDir::new().unwrap(),
            _turn: turn,
        };
        cluster.etcd = Some(cluster.spawn(&format!(
            "etcd --data-dir=etcd --listen-client-urls={url} --advertise-client-urls={url} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
             --initial-cluster=default={peer}"
        )));
        let mut openssl = cluster.spawn("openssl genrsa -out accounts.key 2048");
        assert!(openssl.child.wait().unwrap().success(), "{}", openssl.log());
        let user = format!("{ADMIN_TOKEN},admin,admin,system:masters\n");
        fs::write(cluster.path("tokens.csv"), user).unwrap();
        fs::write(cluster.path("kubeconfig"), cluster.kubeconfig(ADMIN_TOKEN)).unwrap();
        cluster.start_api_server().await;
        cluster.token = cluster.account(NAMESPACE, str::to_owned).await;
        cluster
    }

    pub(crate) fn spawn(&self, command: &str) -> Process {
        let mut words = command.split_whitespace();
        let program = words.next().unwrap();
        let log = self.path(&format!("{program}.log"));
        let file = File::create(&log).unwrap();
        let mut command = Command::new(program);
        command.args(words).current_dir(&self.dir).stdout(file.try_clone().unwrap()).stderr(file);
        let child = command.spawn();
        let child =
            child.unwrap_or_else(|error| panic!("cannot start {program}: {error}; use tests/run"));
        Process { child, log }
    }

    pub(crate) fn kill_api_server(&self) {
        self.api_server.take();
    }

    pub(crate) async fn start_api_server(&self) {
        self.api_server.replace(Some(self.spawn(&format!(
            "kube-apiserver --etcd-servers={} --secure-port={} --bind-address=127.0.0.1 \
             --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=. \
             --authorization-mode=RBAC --token-auth-file=tokens.csv \
             --service-account-issuer=test --service-account-key-file=accounts.key \
             --service-account-signing-key-file=accounts.key --service-cluster-ip-range=10.0.0.0/24",
            self.etcd_url, self.port
        ))));
        eventually("the API server", async || {
            self.api_server.borrow_mut().as_mut().unwrap().assert_running();
            // The server writes its key after its certificate.
            fs::exists(self.path("apiserver.key")).unwrap()
                && self.admin("GET", "/readyz", "").await.is_ok()
        })
        .await;
    }

    /// Creates a namespace with an edited copy of the README's manifests. Returns the account's token.
    pub(crate) async fn account(&self, namespace: &str, edit: impl Fn(&str) -> String) -> String {
        let post = async |path: &str, body: &str| self.admin("POST", path, body).await.unwrap();
        let yaml = include_str!("../../README.md").split("```yaml\n").nth(1).unwrap();
        let yaml = edit(yaml.split_once("```").unwrap().0);
        let (role, binding) = yaml.split_once("---\n").unwrap();
        let rbac = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}");
        let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        post("/api/v1/namespaces", &format!("metadata: {{name: {namespace}}}")).await;
        post(&accounts, "metadata: {name: my-app}").await;
        post(&format!("{rbac}/roles"), role).await;
        post(&format!("{rbac}/rolebindings"), binding).await;
        let verb = if role.contains("get") { "get" } else { "list" };
        let review = json!({ "spec": {
            "user": format!("system:serviceaccount:{namespace}:my-app"),
            "resourceAttributes": {
                "namespace": namespace, "verb": verb, "group": "coordination.k8s.io", "resource": "leases",
            },
        }});
        eventually("the Role to apply", async || {
            let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
            post(path, &review.to_string()).await["status"]["allowed"] == true
        })
        .await;
        let reply = post(&format!("{accounts}/my-app/token"), "spec: {}").await;
        reply["status"]["token"].as_str().unwrap().to_owned()
    }

    /// Sends a YAML body, or a merge patch, as the cluster's administrator.
    pub(crate) async fn admin(&self, method: &str, path: &str, body: &str) -> kube::Result<Value> {
        let format = if method == "PATCH" { "merge-patch+json" } else { "yaml" };
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", format!("application/{format}"));
        let text =
            self.admin_client().await.request_text(request.body(body.into()).unwrap()).await?;
        Ok(serde_json::from_str(&text).unwrap_or(Value::String(text)))
    }

    pub(crate) async fn admin_client(&self) -> Client {
        self.config(ADMIN_TOKEN).await.try_into().unwrap()
    }

    pub(crate) async fn config(&self, token: &str) -> Config {
        let kubeconfig = Kubeconfig::from_yaml(&self.kubeconfig(token)).unwrap();
        let options = kube::config::KubeConfigOptions::default();
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await.unwrap();
        config.proxy_url = None;
        config
    }

    pub(crate) async fn store(&self) -> KubernetesStore {
        (self.stores().await)()
    }

    /// Returns a function that creates stores with the README's Role, each with its own connections.
    pub(crate) async fn stores(&self) -> impl Fn() -> KubernetesStore + use<> {
        let config = self.config(&self.token).await;
        move || KubernetesStore::new(config.clone().try_into().unwrap(), NAMESPACE)
    }

    fn kubeconfig(&self, token: &str) -> String {
        let server = format!("https://127.0.0.1:{}", self.port);
        let cluster =
            json!({ "server": server, "certificate-authority": self.path("apiserver.crt") });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "test", "user": { "token": token } }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
        });
        config.to_string()
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }
}

/// Returns the path of a Lease in [`NAMESPACE`].
pub(crate) fn lease_path(name: &str) -> String {
    format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/{name}")
}
