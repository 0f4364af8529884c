//! The rules of the `Store` trait.

use std::{assert_matches, rc::Rc, time::Duration};

use quorumlock::{
    conformance::Suite,
    store::{Entry, Probe, Store, StoreError},
};
use quorumlock_zookeeper::ZooKeeperStore;
use tokio::{join, time::timeout};

use crate::{
    ensemble::Ensemble,
    proxy::{MULTI, Mode, Proxy},
    support::{
        HOUR, LIMIT, assert_rejected, builder, entry_paths, eventually, locker, record, store,
        write,
    },
};

async fn suite() -> Suite<ZooKeeperStore> {
    let ensemble = Rc::new(Ensemble::start().await);
    let address = ensemble.address();
    let restart_leader = move || {
        let ensemble = Rc::clone(&ensemble);
        async move {
            ensemble.replace_leader().await;
            ensemble.restore().await;
        }
    };
    Suite::new(move || ZooKeeperStore::new(&address)).disruption(restart_leader)
}

/// On a multi-threaded runtime, each client calls its store on a dedicated thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conformance_suite_passes() {
    suite().await.run().await.unwrap();
}

/// Uses the TTL that the README recommends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_finds_no_violation() {
    suite().await.chaos_ttl(Duration::from_secs(20)).chaos(Duration::ZERO).await.unwrap();
}

#[tokio::test]
async fn token_is_the_zxid() {
    let ensemble = Ensemble::start().await;
    let (client, store) = (ensemble.client().await, ZooKeeperStore::new(ensemble.address()));
    let locker = builder(store).ttl(LIMIT).connect().await.unwrap();
    // The first acquisition creates the znode, and the second updates it.
    for _ in 0..2 {
        let guard = locker.acquire_fenced("report").await.unwrap();
        let paths = entry_paths(&client).await;
        let path = paths.iter().find(|path| path.contains("/quorumlock:_lock_report-")).unwrap();
        let stat = client.check_stat(path).await.unwrap().unwrap();
        assert_eq!(guard.token().get(), u64::try_from(stat.mzxid).unwrap());
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn zxids_beyond_the_token_range_are_refused() {
    let ensemble = Ensemble::start_after_epoch((1 << 21) - 2).await;
    let store = store(&ensemble.address()).await;
    let warnings = store.probe(&Probe::default()).await.unwrap().warnings.join("\n");
    assert!(warnings.contains("in epoch 2097151"), "{warnings}");
    let guard = locker(&ensemble.address()).await.acquire_fenced("report").await.unwrap();
    assert_eq!(guard.token().get() >> 32, (1 << 21) - 1);

    ensemble.replace_leader().await;
    let store = ZooKeeperStore::new(ensemble.address());
    assert_rejected(store.probe(&Probe::default()).await, "epoch 2097152");
    assert_rejected(store.get("key").await, "epoch 2097152");
    let written = store.put("key", None, &record("")).await;
    assert_matches!(written, Err(StoreError::Unavailable(_)));
}

/// The entry is replaced between the read and the transaction of a write.
#[tokio::test]
async fn delayed_write_conflicts_with_a_replaced_entry() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (slow, other) = (store(&proxy.address).await, store(&ensemble.address()).await);
    for (call, is_recreated) in
        [("put", true), ("put", false), ("delete", true), ("delete", false), ("sweep", false)]
    {
        let key = format!("{call}/{is_recreated}");
        let expired = Entry::new(None, Duration::from_millis(1), "");
        let version = other.put(&key, None, &expired).await.unwrap().unwrap();
        let has_expired = async || slow.get(&key).await.unwrap().unwrap().remaining().is_zero();
        eventually("the expiry", has_expired).await;
        let sent = proxy.count(MULTI);
        proxy.set(Mode::HoldTransactions);
        let delayed = async {
            match call {
                "put" => assert_eq!(slow.put(&key, Some(version), &expired).await.unwrap(), None),
                "delete" => assert!(!slow.delete(&key, version).await.unwrap()),
                _ => slow.sweep(&key).await.unwrap(),
            }
        };
        let replace = async {
            eventually("the transaction", async || proxy.count(MULTI) > sent).await;
            assert!(!is_recreated || other.delete(&key, version).await.unwrap());
            let latest = write(&other, &key, (!is_recreated).then_some(version)).await;
            proxy.set(Mode::Forward);
            latest
        };
        let ((), latest) = join!(delayed, replace);
        assert_eq!(other.get(&key).await.unwrap().unwrap().version, latest, "{key}");
    }
}

#[tokio::test]
async fn lost_reply_is_an_unknown_outcome() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (store, other) = (store(&proxy.address).await, store(&ensemble.address()).await);
    let version = async || other.get("key").await.unwrap().map(|stored| stored.version);
    write(&other, "key", None).await;
    proxy.set(Mode::DropTransactionReplies);
    let updated = store.put("key", version().await, &record("")).await;
    assert_matches!(updated, Err(StoreError::Unavailable(_)));
    let deleted = store.delete("key", version().await.unwrap()).await;
    assert_matches!(deleted, Err(StoreError::Unavailable(_)));
    assert_eq!(version().await, None);
}

/// A leader that is cut off cannot know that it has been replaced, and still answers reads and `sync`.
#[tokio::test]
async fn leader_without_a_quorum_answers_no_call() {
    let ensemble = Ensemble::start().await;
    let leader = ensemble.leader().await;
    let connect = async || store(&ensemble.address_of(leader)).await;
    // A session is answered in order, so one blocked call would hide the others.
    let stores = join!(connect(), connect(), connect(), connect());
    let (version, entry) = (write(&stores.0, "key", None).await, record(""));
    join!(ensemble.pause((leader + 1) % 3), ensemble.pause((leader + 2) % 3));
    let limit = Duration::from_secs(2);
    let (get, list, put, delete) = join!(
        timeout(limit, stores.0.get("key")),
        timeout(limit, stores.1.list("key")),
        timeout(limit, stores.2.put("key", Some(version + 1), &entry)),
        timeout(limit, stores.3.delete("missing", version)),
    );
    assert!(!matches!(get, Ok(Ok(_))), "{get:?}");
    assert!(!matches!(list, Ok(Ok(_))), "{list:?}");
    assert!(!matches!(put, Ok(Ok(_))), "{put:?}");
    assert!(!matches!(delete, Ok(Ok(_))), "{delete:?}");
}

#[tokio::test]
async fn skew_allowance_applies_to_writes_of_an_earlier_leader() {
    let ensemble = Ensemble::start().await;
    let store = store(&ensemble.address()).await.max_clock_skew(HOUR);
    store.put("key", None, &Entry::new(None, Duration::from_millis(1), "")).await.unwrap();
    let age = async || store.get("key").await.map(|stored| stored.unwrap().age);
    eventually("a positive age", async || !age().await.unwrap().is_zero()).await;

    ensemble.replace_leader().await;
    eventually("a new session", async || store.sweep("").await.is_ok()).await;
    assert_eq!(age().await.unwrap(), Duration::ZERO);
    assert_eq!(store.list("key").await.unwrap()[0].1.age, Duration::ZERO);
    assert!(store.profile().age_error > 2 * HOUR);
}

#[tokio::test]
async fn damaged_entry_is_reported_and_stops_no_scan() {
    let ensemble = Ensemble::start().await;
    let (client, store) = (ensemble.client().await, store(&ensemble.address()).await);
    for key in ["foreign", "unguarded", "intact"] {
        write(&store, key, None).await;
    }
    for path in entry_paths(&client).await {
        if path.contains("foreign") {
            client.set_data(&path, b"v2", None).await.unwrap();
        } else if path.contains("unguarded") {
            let guard = client.list_children(&path).await.unwrap().remove(0);
            client.delete(&format!("{path}/{guard}"), None).await.unwrap();
        }
    }
    assert_rejected(store.get("foreign").await, "unknown format");
    assert_rejected(store.get("unguarded").await, "unknown format");
    store.sweep("").await.unwrap();
    assert_eq!(store.list("").await.unwrap().len(), 1);
}
