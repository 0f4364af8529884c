//! Misconfigures permissions and names. All other tests run with the README's Role unchanged.

use std::assert_matches;

use quorumlock::{
    ConnectError, Locker,
    store::{Probe, Store, StoreError},
};
use quorumlock_kubernetes::KubernetesStore;

use crate::{
    LIMIT, SECOND,
    cluster::{Cluster, NAMESPACE, lease_path},
    connect, eventually,
};

const VERBS: [&str; 6] = ["get", "list", "watch", "create", "patch", "delete"];

async fn store_with(cluster: &Cluster, namespace: &str, verbs: &[&str]) -> KubernetesStore {
    let edit = |yaml: &str| yaml.replace(&VERBS.join(", "), &verbs.join(", "));
    let config = cluster.config(&cluster.account(namespace, edit).await).await;
    KubernetesStore::new(config.try_into().unwrap(), namespace)
}

async fn assert_unfit(store: KubernetesStore, text: &str) {
    match Locker::builder().store(store).connect_timeout(LIMIT).connect().await {
        Err(ConnectError::Unfit { reason, .. }) => assert!(reason.contains(text), "{reason}"),
        other => panic!("expected {text:?}, got {other:?}"),
    }
}

#[tokio::test]
async fn connect_names_the_misconfiguration() {
    let cluster = Cluster::start().await;
    for missing in VERBS {
        let verbs: Vec<_> = VERBS.into_iter().filter(|verb| *verb != missing).collect();
        let store = store_with(&cluster, &format!("no-{missing}"), &verbs).await;
        assert_unfit(store, &format!("Role grants {missing:?}")).await;
    }
    let admin = cluster.admin_client().await;
    let store = |namespace| KubernetesStore::new(admin.clone(), namespace);
    assert_unfit(store("absent"), "create the namespace").await;
    assert_unfit(store("a/b"), "not a valid namespace name").await;
    assert_unfit(store(NAMESPACE).share("a", ""), "not a valid Lease name").await;
    assert_unfit(store(NAMESPACE).share("a", "c").share("b", "c"), "give each its own").await;
}

#[tokio::test]
async fn probe_writes_nothing_and_agrees_with_acquisitions() {
    let cluster = Cluster::start().await;
    let store = cluster.store().await;
    assert!(store.probe(&Probe::default()).await.unwrap().version.unwrap().starts_with("v1."));
    let leases = cluster.admin("GET", &lease_path(""), "").await.unwrap();
    assert_eq!(leases["items"].as_array().unwrap().len(), 0);

    let reader = store_with(&cluster, "reader", &["get", "list"]).await;
    let builder = Locker::builder().store(reader.clone()).inspect_only().connect_timeout(LIMIT);
    assert!(builder.connect().await.unwrap().holders().await.unwrap().is_empty());
    assert_matches!(reader.probe(&Probe::default()).await, Err(StoreError::Rejected(_)));

    let locker = connect(store, 60 * SECOND).await;
    let path =
        format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{NAMESPACE}/roles/quorumlock");
    let grant = async |verbs: &[&str]| {
        let rule = serde_json::json!({
            "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": verbs,
        });
        cluster.admin("PATCH", &path, &format!(r#"{{"rules": [{rule}]}}"#)).await.unwrap();
    };
    grant(&["get", "list", "watch"]).await;
    let is_denied = |error: String| error.contains("Role grants");
    eventually("a denial", async || {
        locker.try_acquire("a").await.is_err_and(|error| is_denied(error.to_string()))
    })
    .await;
    assert!(is_denied(locker.diagnose().await[0].problems.concat()));
    eventually("unreadiness", async || !locker.is_ready()).await;
    grant(&VERBS).await;
    eventually("readiness", async || locker.is_ready()).await;
    locker.try_acquire("b").await.unwrap().release().await.unwrap();
}
