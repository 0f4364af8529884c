//! Denies requests with an admission policy.

use quorumlock::store::{Probe, Store, StoreError};
use serde_json::json;

use crate::{SECOND, cluster::Cluster, eventually, lock};

/// Denies updates and deletions of the Lease of one key, after a short delay.
async fn freeze(cluster: &Cluster, key: &str) {
    let expression = format!("oldObject.metadata.annotations['quorumlock/key'] != '{key}'");
    let policy = json!({
        "matchConstraints": { "resourceRules": [{
            "apiGroups": ["coordination.k8s.io"], "apiVersions": ["*"], "resources": ["leases"],
            "operations": ["UPDATE", "DELETE"],
        }]},
        "failurePolicy": "Ignore",
        "validations": [{ "expression": expression, "message": "frozen" }],
    });
    let binding = json!({ "policyName": "freeze", "validationActions": ["Deny"] });
    for (kind, spec) in [("policies", policy), ("policybindings", binding)] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmission{kind}");
        let body = json!({ "metadata": { "name": "freeze" }, "spec": spec });
        cluster.admin("POST", &path, &body.to_string()).await.unwrap();
    }
}

#[tokio::test]
async fn probe_detects_a_policy_that_denies_renewals() {
    let cluster = Cluster::start().await;
    let (stores, key) = (cluster.stores().await, "a/lock/leader");
    let store = || stores().share("leader", "shared");
    let version = store().put(key, None, &lock("a", SECOND)).await.unwrap();
    store().probe(&Probe::default()).await.unwrap();
    assert_eq!(store().get(key).await.unwrap().map(|stored| stored.version), version);
    freeze(&cluster, key).await;
    eventually("a denial", async || {
        let reply = store().probe(&Probe::default()).await;
        matches!(reply, Err(StoreError::Rejected(cause)) if cause.to_string().contains("frozen"))
    })
    .await;
}

#[tokio::test]
async fn sweep_continues_past_an_undeletable_lease() {
    let cluster = Cluster::start().await;
    let store = cluster.store().await;
    for key in ["a/1", "a/2", "a/3"] {
        store.put(key, None, &lock("a", SECOND)).await.unwrap().unwrap();
    }
    let list = async || store.list("a/").await.unwrap();
    let (first, _) = list().await.remove(0);
    freeze(&cluster, &first).await;
    eventually("the policy", async || {
        let version = store.get(&first).await.unwrap().unwrap().version;
        store.put(&first, Some(version), &lock("a", SECOND)).await.is_err()
    })
    .await;
    eventually("expiry", async || list().await.iter().all(|entry| entry.1.remaining().is_zero()))
        .await;
    assert!(store.sweep("a/").await.unwrap_err().to_string().contains("frozen"));
    assert_eq!(list().await.len(), 1);
}
