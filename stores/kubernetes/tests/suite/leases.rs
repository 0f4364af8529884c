//! Checks the Leases that the store writes, deletes and watches.

use quorumlock::store::{Entry, Store};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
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

fn checksum(spec: &Value) -> String {
    let fields = json!([spec["holderIdentity"], spec["leaseDurationSeconds"], spec["renewTime"]]);
    hex::encode(Sha256::digest(fields.to_string()))
}

#[tokio::test]
async fn shared_lease_has_every_field_of_client_go() {
    let cluster = Cluster::start().await;
    let (stores, path) = (cluster.stores().await, lease_path("shared"));
    let new_store = || stores().share("leader", "shared");
    let (store, released) = (new_store(), Entry::new(None, LIMIT, "data"));
    let (mut version, mut acquired) = (None, Value::Null);
    for (holder, transitions, is_renewal) in [
        ("a", 0, false),
        ("a", 0, true),
        ("", 0, false),
        ("a", 1, false),
        ("b", 2, false),
        ("b", 2, true),
    ] {
        let is_held = !holder.is_empty();
        let entry = if is_held { lock(holder, 9 * SECOND) } else { released.clone() };
        // A new store has not read the previous spec.
        let writer = if holder == "b" { new_store() } else { store.clone() };
        let stale = version;
        version = Some(writer.put(SHARED, version, &entry).await.unwrap().unwrap());
        assert_eq!(store.put(SHARED, stale, &entry).await.unwrap(), None);
        assert_eq!(new_store().get(SHARED).await.unwrap().unwrap().entry, entry);

        let lease = cluster.admin("GET", &path, "").await.unwrap();
        let renewed = lease["spec"]["renewTime"].as_str().unwrap();
        acquired = if is_renewal { acquired } else { json!(renewed) };
        let expected = json!({
            "holderIdentity": holder,
            "leaseDurationSeconds": if is_held { 10 } else { 1 },
            "acquireTime": acquired,
            "renewTime": renewed,
            "leaseTransitions": transitions,
        });
        assert_eq!(lease["spec"], expected);
        let stated = &lease["metadata"]["annotations"]["quorumlock/spec-checksum"];
        assert_eq!(*stated == checksum(&lease["spec"]), is_held);
    }

    // A release by 0.1.3, on a Lease that 0.1.3 has created.
    let spec = json!({
        "holderIdentity": null, "acquireTime": null, "leaseTransitions": null,
        "leaseDurationSeconds": 10, "renewTime": "2001-01-01T00:00:00.000000Z",
    });
    let annotations = json!({ "quorumlock/spec-checksum": checksum(&spec) });
    let body = json!({ "metadata": { "annotations": annotations }, "spec": spec });
    cluster.admin("PATCH", &path, &body.to_string()).await.unwrap();
    let found = store.get(SHARED).await.unwrap().unwrap();
    assert_eq!(found.entry, Entry::new(None, 9 * SECOND, ""));
    store.put(SHARED, Some(found.version), &lock("c", SECOND)).await.unwrap().unwrap();
    assert_eq!(cluster.admin("GET", &path, "").await.unwrap()["spec"]["leaseTransitions"], 1);

    let version = store.put("a/lock/other", None, &lock("a", SECOND)).await.unwrap();
    store.put("a/lock/other", version, &released).await.unwrap().unwrap();
    let leases = cluster.admin("GET", &lease_path(""), "").await.unwrap();
    let other = &leases["items"][0];
    let renewed = &other["spec"]["renewTime"];
    assert_eq!(other["spec"], json!({ "leaseDurationSeconds": 91, "renewTime": renewed }));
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
