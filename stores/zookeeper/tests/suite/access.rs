//! Connection strings, chroots, authentication, ACLs and quotas.

use std::{assert_matches, time::Duration};

use quorumlock::{
    Locker,
    store::{Entry, Probe, Store, StoreError},
};
use quorumlock_zookeeper::ZooKeeperStore;
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Error, Permission};

use crate::{
    ensemble::Ensemble,
    support::{assert_rejected, builder, entry_paths, eventually, locker, record, store, write},
};

const PASSWORD: &str = "s3cret";

fn user(address: &str, name: &str) -> ZooKeeperStore {
    ZooKeeperStore::new(address).digest(name, PASSWORD)
}

async fn client_of(address: &str, name: &str) -> Client {
    let credentials = format!("{name}:{PASSWORD}");
    Client::connector().with_auth("digest", credentials.as_bytes()).connect(address).await.unwrap()
}

async fn create(client: &Client, path: &str, acl: Acls<'_>) {
    client.create(path, &[], &CreateMode::Persistent.with_acls(acl)).await.unwrap();
}

async fn inspector(store: ZooKeeperStore) -> Locker {
    builder(store).inspect_only().connect().await.unwrap()
}

#[tokio::test]
async fn invalid_connection_string_is_rejected() {
    let probe = async |address| ZooKeeperStore::new(address).probe(&Probe::default()).await;
    for address in ["", "127.0.0.1:port", "127.0.0.1:0", "127.0.0.1:0/trailing/", "127.0.0.1:0,"] {
        assert_rejected(probe(address).await, "host:port");
    }
    assert_rejected(probe("tcp+tls://127.0.0.1:0").await, "TLS");
}

#[tokio::test]
async fn credentials_are_never_printed() {
    let store = user(&format!("alice:{PASSWORD}@127.0.0.1:0"), "alice");
    let debug = format!("{store:?}");
    let error = builder(store).connect().await.unwrap_err();
    let output = format!("{debug} {error} {error:?}");
    assert!(output.contains("ZooKeeperStore::digest") && !output.contains(PASSWORD), "{output}");
}

#[tokio::test]
async fn chroots_must_exist_and_separate_locks() {
    let ensemble = Ensemble::start().await;
    let (client, address) = (ensemble.client().await, |chroot| ensemble.address() + chroot);
    let missing = || builder(ZooKeeperStore::new(address("/a")));
    for builder in [missing(), missing().inspect_only()] {
        let error = builder.connect().await.unwrap_err().to_string();
        assert!(error.contains("the chroot /a does not exist"), "{error}");
    }
    create(&client, "/a", Acls::anyone_all()).await;
    create(&client, "/b", Acls::anyone_all()).await;
    let (first, second) = (locker(&address("/a")).await, locker(&address("/a")).await);
    let _guard = first.acquire("report").await.unwrap();
    assert!(second.try_acquire("report").await.unwrap_err().is_contended());
    locker(&address("/b")).await.try_acquire("report").await.unwrap().release().await.unwrap();
    client.sync("/").await.unwrap();
    assert_eq!(client.check_stat("/quorumlock").await.unwrap(), None);
    assert!(first.diagnose().await[0].warnings[0].contains("lets any client change locks"));
}

#[tokio::test]
async fn authentication_keeps_other_clients_out() {
    let ensemble = Ensemble::start().await;
    let address = ensemble.address();
    let locker = builder(user(&address, "alice")).connect().await.unwrap();
    locker.acquire("report").await.unwrap().release().await.unwrap();
    let diagnosis = locker.diagnose().await.remove(0);
    assert!(diagnosis.problems.is_empty() && diagnosis.warnings.is_empty(), "{diagnosis:?}");

    let wrong_password = ZooKeeperStore::new(&address).digest("alice", "wr0ng");
    for store in [ZooKeeperStore::new(&address), wrong_password] {
        assert_rejected(store.get("key").await, "ACL permission");
        let error = builder(store).connect().await.unwrap_err().to_string();
        assert!(error.contains("ACL permission") && !error.contains("wr0ng"), "{error}");
    }
    let anonymous = ensemble.client().await;
    for path in entry_paths(&client_of(&address, "alice").await).await {
        for path in [&path, path.rsplit_once('/').unwrap().0] {
            assert_eq!(anonymous.set_data(path, &[], None).await, Err(Error::NoAuth));
        }
    }

    ensemble.replace_leader().await;
    locker.acquire("after the election").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn entries_copy_the_acl_of_the_root() {
    let ensemble = Ensemble::start().await;
    let address = ensemble.address();
    let admin = client_of(&address, "alice").await;
    admin.auth("digest", format!("bob:{PASSWORD}").as_bytes()).await.unwrap();
    let acl =
        [Acl::new(Permission::ALL, AuthId::authed()), Acl::new(Permission::READ, AuthId::anyone())];
    create(&admin, "/quorumlock", Acls::new(&acl)).await;
    let alice = builder(user(&address, "alice")).connect().await.unwrap();
    let bob = builder(user(&address, "bob")).connect().await.unwrap();
    let guard = alice.acquire("report").await.unwrap();
    let reader = inspector(ZooKeeperStore::new(&address)).await;
    assert!(reader.holder("report").await.unwrap().is_some());
    assert_eq!(reader.holders().await.unwrap().len(), 1);
    guard.release().await.unwrap();
    bob.acquire("report").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn probe_detects_each_missing_permission() {
    use Permission as P;
    let ensemble = Ensemble::start().await;
    let address = ensemble.address();
    let (store, admin) = (user(&address, "alice"), client_of(&address, "admin").await);
    store.probe(&Probe::default()).await.unwrap();
    let alice = client_of(&address, "alice").await;
    let granted = alice.get_acl("/quorumlock").await.unwrap().0.remove(0);
    let with_admin = [granted.clone(), Acl::new(P::ALL, AuthId::authed())];
    admin.auth("digest", format!("alice:{PASSWORD}").as_bytes()).await.unwrap();
    admin.set_acl("/quorumlock", &with_admin, None).await.unwrap();
    let mut admins = admin.get_acl("/quorumlock").await.unwrap().0;
    admins.retain(|entry| entry.id().starts_with("admin:"));

    let all = [P::READ, P::WRITE, P::CREATE, P::DELETE, P::ADMIN];
    for missing in all.into_iter().chain([P::NONE]) {
        let kept = all.into_iter().filter(|kept| *kept != missing).fold(P::NONE, |a, b| a | b);
        let acl = [Acl::new(kept, AuthId::new("digest", granted.id())), admins[0].clone()];
        admin.set_acl("/quorumlock", &acl, None).await.unwrap();
        let probed = store.probe(&Probe::default()).await;
        if missing == P::NONE {
            probed.unwrap();
            write(&store, "key", None).await;
        } else {
            assert_rejected(probed, "permission is missing");
        }
        if missing == P::ADMIN {
            assert_rejected(store.put("key", None, &record("")).await, "ADMIN");
        }
    }
}

#[tokio::test]
async fn inspector_creates_nothing() {
    let ensemble = Ensemble::start().await;
    let inspector = inspector(ZooKeeperStore::new(ensemble.address())).await;
    assert!(inspector.holder("report").await.unwrap().is_none());
    assert!(inspector.holders().await.unwrap().is_empty());
    assert!(inspector.diagnose().await[0].problems.is_empty());
    let client = ensemble.client().await;
    client.sync("/").await.unwrap();
    assert_eq!(client.list_children("/").await.unwrap(), ["zookeeper"]);

    let locker = locker(&ensemble.address()).await;
    let _guard = locker.acquire("report").await.unwrap();
    assert!(inspector.holder("report").await.unwrap().is_some());
}

#[tokio::test]
async fn sweep_continues_after_an_unreadable_bucket() {
    let ensemble = Ensemble::start().await;
    let (store, other) =
        (store(&ensemble.address()).await, client_of(&ensemble.address(), "bob").await);
    for index in 0..40 {
        let entry = Entry::new(None, Duration::from_millis(1), "");
        store.put(&index.to_string(), None, &entry).await.unwrap();
    }
    eventually("the expiry", async || {
        store.get("39").await.unwrap().unwrap().remaining().is_zero()
    })
    .await;
    let mut kept = entry_paths(&other).await;
    let bucket = kept[0].rsplit_once('/').unwrap().0.to_owned();
    kept.retain(|path| path.starts_with(&bucket));
    other.set_acl(&bucket, &Acls::creator_all(), None).await.unwrap();
    assert_rejected(store.list("").await, "setAcl -R");
    assert_rejected(store.sweep("").await, "setAcl -R");
    assert_eq!(entry_paths(&other).await.len(), kept.len());
}

/// Does what `setquota` does.
async fn set_quota(client: &Client, limits: &str) {
    let (quota, options) =
        ("/zookeeper/quota/quorumlock", CreateMode::Persistent.with_acls(Acls::anyone_all()));
    client.create(quota, &[], &options).await.unwrap();
    for (name, data) in [("limits", limits), ("stats", "count=0,bytes=0")] {
        client
            .create(&format!("{quota}/zookeeper_{name}"), data.as_bytes(), &options)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn full_znode_quota_stops_no_renewal_or_release() {
    let ensemble = Ensemble::start().await;
    let locker = locker(&ensemble.address()).await;
    let guard = locker.acquire("report").await.unwrap();
    set_quota(&ensemble.client().await, "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=1")
        .await;
    let error = locker.try_acquire("other").await.unwrap_err().to_string();
    assert!(error.contains("quota"), "{error}");
    eventually("the loss of readiness", async || !locker.is_ready()).await;
    let mut previous = guard.remaining();
    eventually("a renewal", async || {
        let remaining = guard.remaining();
        assert!(!remaining.is_zero(), "the lock was lost");
        remaining > std::mem::replace(&mut previous, remaining)
    })
    .await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn probe_detects_a_full_byte_quota() {
    let ensemble = Ensemble::start().await;
    let store = store(&ensemble.address()).await;
    set_quota(&ensemble.client().await, "count=-1,bytes=-1=;byteHardLimit=20;countHardLimit=-1")
        .await;
    let written = store.put("key", None, &record("")).await;
    assert_matches!(written, Err(StoreError::Unwritable(_)));
    let probed = store.probe(&Probe::default()).await;
    assert_matches!(probed, Err(StoreError::Unwritable(_)));
}
