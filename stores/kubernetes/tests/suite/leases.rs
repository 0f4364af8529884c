//! Checks the Leases that the store writes, deletes and watches.

use quorumlock::store::{Entry, Store};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    LIMIT, SECOND,
    cluster::{Cluster, lease_path},
    eventually, lock,
};

const SHARED: &str = "a/lock/leader";

#[tokio::test]
async fn shared_lease_follows_the_rules_of_client_go() {
    let cluster = Cluster::start().await;
    let (store, path) = (cluster.store().await.share("leader", "shared"), lease_path("shared"));
    let spec = async || cluster.admin("GET", &path, "").await.unwrap()["spec"].take();
    let edit = async |body: &str| cluster.admin("PATCH", &path, body).await.unwrap();
    let read = async || store.get("b/lock/leader").await.unwrap().unwrap();

    let entry = Entry::new(Some("a".to_owned()), SECOND * 5 / 2, "data");
    let version = store.put(SHARED, None, &entry).await.unwrap();
    let first = spec().await;
    assert_eq!(first["leaseDurationSeconds"], 4);
    store.put(SHARED, version, &entry).await.unwrap().unwrap();
    assert_ne!(spec().await["renewTime"], first["renewTime"]);

    edit(r#"{"metadata": {"labels": {"team": "a"}}}"#).await;
    assert_eq!(read().await.entry, entry);
    edit(r#"{"spec": {"renewTime": "2001-01-01T00:00:00.000000Z"}}"#).await;
    assert_eq!(read().await.entry, lock("a", 4 * SECOND));
    assert!(read().await.age < LIMIT, "the age follows the writer's clock");
    edit(r#"{"spec": {"leaseDurationSeconds": null}}"#).await;
    assert!(read().await.remaining() > 1_000 * LIMIT);
    edit(r#"{"spec": {"holderIdentity": ""}}"#).await;
    assert_eq!(read().await.entry.holder, None);

    assert_eq!(store.list("b/lock/lea").await.unwrap()[0].0, "b/lock/leader");
    assert_eq!(store.list("b/wait/").await.unwrap(), []);
}

#[tokio::test]
async fn sweep_spares_shared_and_foreign_leases() {
    let cluster = Cluster::start().await;
    let stores = cluster.stores().await;
    let store = stores().share("leader", "shared");
    let keys = [SHARED, "a/lock/foreign", "b/lock/other", "a/lock/own"];
    for key in keys {
        store.put(key, None, &lock(key, SECOND)).await.unwrap().unwrap();
    }
    let leases = cluster.admin("GET", &lease_path(""), "").await.unwrap();
    let mut leases = leases["items"].as_array().unwrap().iter();
    let foreign = leases.find(|lease| lease["spec"]["holderIdentity"] == keys[1]).unwrap();
    let path = lease_path(foreign["metadata"]["name"].as_str().unwrap());
    cluster.admin("PATCH", &path, r#"{"spec": {"holderIdentity": "go"}}"#).await.unwrap();
    let labels = json!({ "metadata": { "labels": foreign["metadata"]["labels"] } });
    cluster.admin("PATCH", &lease_path("shared"), &labels.to_string()).await.unwrap();
    for key in keys {
        eventually("expiry", async || store.get(key).await.unwrap().unwrap().remaining().is_zero())
            .await;
    }

    assert_eq!(stores().list("a/").await.unwrap().len(), 2);
    store.sweep("a/").await.unwrap();
    stores().sweep("a/").await.unwrap();
    for key in keys {
        assert_eq!(store.get(key).await.unwrap().is_none(), key == "a/lock/own", "{key}");
    }
}

#[tokio::test]
async fn changed_resolves_only_after_a_change() {
    let cluster = Cluster::start().await;
    let store = cluster.store().await;
    let (entry, mut seen) = (lock("a", LIMIT), None);
    for step in ["create", "update", "restart", "delete"] {
        if step == "restart" {
            // Leaves the version older than the history of the new server.
            for other in ["a/1", "a/2"] {
                store.put(other, None, &entry).await.unwrap();
            }
            cluster.kill_api_server();
            cluster.start_api_server().await;
            eventually("a read", async || store.get(SHARED).await.is_ok()).await;
        }
        let changed = store.changed(SHARED, seen);
        tokio::pin!(changed);
        store.put(&format!("a/{step}"), None, &entry).await.unwrap();
        assert!(timeout(3 * SECOND, &mut changed).await.is_err(), "resolved before the {step}");
        let before = seen;
        if step == "delete" {
            assert!(store.delete(SHARED, seen.unwrap()).await.unwrap());
        } else {
            seen = store.put(SHARED, seen, &entry).await.unwrap();
        }
        timeout(LIMIT, changed).await.unwrap();
        timeout(LIMIT, store.changed(SHARED, before)).await.unwrap();
    }
}
