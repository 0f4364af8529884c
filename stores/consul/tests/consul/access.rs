//! ACL tokens, HTTPS and the builder's validation.

use std::assert_matches;

use quorumlock::{
    Locker,
    store::{Locality, Probe, Store, StoreError},
};
use quorumlock_consul::{ConsulStore, ConsulStoreBuilder};
use reqwest::Method;
use serde_json::json;

use crate::server::{HOUR, Server, eventually, http_client, lock, locker};

async fn server_with_acls() -> Server {
    let mut server = Server::spawn(json!({ "acl": { "enabled": true, "default_policy": "deny" } }));
    let mut root = None;
    eventually("the ACL system", async || {
        root = server.call(Method::PUT, "acl/bootstrap", String::new()).await;
        root.is_some()
    })
    .await;
    root.unwrap()["SecretID"].as_str().unwrap().clone_into(&mut server.token);
    server.ready().await;
    server
}

async fn token(server: &Server, name: &str, rules: &str) -> String {
    server.put("acl/policy", json!({ "Name": name, "Rules": rules })).await;
    let token = server.put("acl/token", json!({ "Policies": [{ "Name": name }] })).await;
    token["SecretID"].as_str().unwrap().to_owned()
}

fn store(server: &Server, token: &str) -> ConsulStoreBuilder {
    server.store().token(token).share_lock("backup", "service/backup")
}

fn documented_policy() -> &'static str {
    let (_, rest) = include_str!("../../README.md").split_once("```hcl\n").unwrap();
    rest.split_once("```").unwrap().0
}

#[tokio::test]
async fn documented_policy_is_sufficient() {
    let server = server_with_acls().await;
    let token = token(&server, "documented", documented_policy()).await;
    let client = locker(store(&server, &token)).connect().await.unwrap();
    for name in ["job", "backup"] {
        let mut guard = client.acquire(name).await.unwrap();
        guard.extend(HOUR).await.unwrap();
        assert_eq!(client.holders().await.unwrap().len(), 1);
        guard.release().await.unwrap();
    }
    let _outcome = client.once("once", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    assert_eq!(client.completions().await.unwrap(), ["once"]);
    assert_eq!(client.diagnose().await[0].problems, [""; 0]);
    assert!(client.is_ready());
    eventually("no sessions", async || server.sessions().await.is_empty()).await;
}

#[tokio::test]
async fn probe_and_acquisition_reject_the_same_tokens() {
    let server = server_with_acls().await;
    let mut cases =
        vec![("00000000-1111-2222-3333-444444444444".to_owned(), "job", "ACL not found")];
    for (rule, name, cause) in [
        ("key_prefix ", "job", "cannot write the key \"quorumlock/"),
        ("key ", "backup", "cannot write the key \"service/backup/.lock"),
        ("session_prefix ", "job", "cannot create a session"),
    ] {
        let weaken = |line: &str| {
            if line.starts_with(rule) { line.replace("write", "read") } else { line.to_owned() }
        };
        let rules: Vec<String> = documented_policy().lines().map(weaken).collect();
        cases.push((token(&server, rule.trim(), &rules.join("\n")).await, name, cause));
    }
    for (token, name, cause) in cases {
        let builder = store(&server, &token);
        let store = builder.clone().build().unwrap();
        let put = store.put(&format!("app/lock/{name}"), None, &lock("a", HOUR)).await;
        for error in [store.probe(&Probe::default()).await.unwrap_err(), put.unwrap_err()] {
            assert_matches!(error, StoreError::Rejected(_), "{error}");
            assert!(error.to_string().contains(cause), "{error}");
            assert!(!format!("{error:?} {store:?} {builder:?}").contains(&token));
        }
        let client = Locker::builder().store(store).connect_lazy().unwrap();
        let error = client.try_acquire(name).await.unwrap_err();
        assert!(error.to_string().contains(cause) && !client.is_ready(), "{error}");
        assert!(client.diagnose().await[0].problems[0].contains(cause));
    }
}

#[tokio::test]
async fn probe_fails_after_a_write_finds_a_permission_revoked() {
    let server = server_with_acls().await;
    let policy = documented_policy();
    let store = store(&server, &token(&server, "revoked", policy).await).build().unwrap();
    store.probe(&Probe::default()).await.unwrap();
    let policies = server.get("acl/policies").await.unwrap();
    let id = &policies.as_array().unwrap().iter().find(|it| it["Name"] == "revoked").unwrap()["ID"];
    let weaker = json!({ "Name": "revoked", "Rules": policy.replace("write", "read") });
    server.put(&format!("acl/policy/{}", id.as_str().unwrap()), weaker).await;
    store.put("key", None, &lock("a", HOUR)).await.unwrap_err();
    store.probe(&Probe::default()).await.unwrap_err();
}

#[tokio::test]
async fn inspector_needs_only_read_access() {
    let server = server_with_acls().await;
    let token = token(&server, "reader", &documented_policy().replace("write", "read")).await;
    let holder = locker(store(&server, &server.token)).connect().await.unwrap();
    let _guard = holder.acquire("backup").await.unwrap();
    let inspector = locker(store(&server, &token)).inspect_only().connect().await.unwrap();
    assert_eq!(inspector.holders().await.unwrap().len(), 1);
    assert_eq!(inspector.diagnose().await[0].problems, [""; 0]);
}

#[tokio::test]
async fn application_client_is_used_on_its_runtime() {
    let server = Server::start(json!({})).await;
    let store = server.store().folder("team a/locks").http_client(http_client());
    assert_eq!(store.clone().build().unwrap().profile().locality, Locality::Shared);
    let client = locker(store).key_prefix("app").connect().await.unwrap();
    let _guard = client.acquire("job").await.unwrap();
    assert!(server.pair("team%20a/locks/app/lock/job").await.0.is_some());
}

#[cfg(feature = "rustls")]
#[tokio::test]
async fn https_verifies_the_server() {
    let (directory, port) = (tempfile::TempDir::new().unwrap(), crate::server::port());
    for arguments in ["tls ca create", "tls cert create -server"] {
        let mut command = crate::server::consul();
        let output = command.args(arguments.split(' ')).current_dir(&directory).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let file = |name: &str| directory.path().join(name);
    let _server = Server::start(json!({
        "ports": { "https": port },
        "cert_file": file("dc1-server-consul-0.pem"),
        "key_file": file("dc1-server-consul-0-key.pem"),
    }))
    .await;
    let store = ConsulStore::builder(format!("https://127.0.0.1:{port}"));
    let untrusted = store.clone().build().unwrap().probe(&Probe::default()).await.unwrap_err();
    assert!(untrusted.to_string().contains("certificate"), "{untrusted}");

    let pem = std::fs::read(file("consul-agent-ca.pem")).unwrap();
    let root = reqwest::Certificate::from_pem(&pem).unwrap();
    let store = store.configure_http(move |http| http.tls_certs_only([root.clone()]));
    let client = locker(store).connect().await.unwrap();
    client.acquire("job").await.unwrap().release().await.unwrap();
}

#[test]
fn invalid_settings_are_rejected_without_revealing_credentials() {
    let valid = || ConsulStore::builder("http://127.0.0.1:1");
    let mut builders = vec![
        ConsulStore::builder("localhost:1"),
        ConsulStore::builder("http://user:secret@127.0.0.1:1"),
        ConsulStore::builder("http://127.0.0.1:1?token=secret"),
        valid().token("secret\0"),
        valid().folder("/"),
        valid().share_lock("a", "service/../other"),
    ];
    if !cfg!(feature = "rustls") {
        builders.push(ConsulStore::builder("https://127.0.0.1:1"));
    }
    for builder in builders {
        let text = format!("{builder:?} {:?}", builder.clone().build().unwrap_err());
        assert!(!text.contains("secret"), "{text}");
    }
}
