//! The load that clients put on an ensemble.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use quorumlock::store::{Entry, Probe, Store};
use quorumlock_zookeeper::ZooKeeperStore;
use tokio::{join, task::JoinSet, time::timeout};

use crate::{
    ensemble::Ensemble,
    proxy::{EXISTS, GET_DATA, Proxy},
    support::{LIMIT, builder, entry_paths, eventually, locker, store, within, write},
};

/// The default of `jute.maxbuffer`, above which Java clients cannot read a reply.
const MAX_REPLY: usize = 0xf_ffff;
/// Their names would not fit into one reply.
const KEYS: usize = 10_000;

#[tokio::test]
async fn many_keys_can_be_listed_and_swept() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (writer, reader) =
        (Arc::new(store(&ensemble.address()).await), store(&proxy.address).await);
    let mut tasks = JoinSet::new();
    for first in 0..32 {
        let (writer, entry) = (Arc::clone(&writer), Entry::new(None, Duration::from_millis(1), ""));
        tasks.spawn(async move {
            for index in (first..KEYS).step_by(32) {
                writer.put(&format!("many/{index:0>90}"), None, &entry).await.unwrap().unwrap();
            }
        });
    }
    tasks.join_all().await;
    write(&writer, "few/1", None).await;

    let (client, mut replies) = (ensemble.client().await, BTreeMap::<_, usize>::new());
    for path in entry_paths(&client).await {
        let (parent, name) = path.rsplit_once('/').unwrap();
        *replies.entry(parent.to_owned()).or_default() += name.len() + 4;
    }
    assert!(replies.values().sum::<usize>() > MAX_REPLY);
    assert!(replies.values().all(|size| *size < MAX_REPLY / 100), "{replies:?}");

    let (reads, started) = (proxy.count(GET_DATA), Instant::now());
    assert_eq!(reader.list("few/").await.unwrap().len(), 1);
    assert_eq!(proxy.count(GET_DATA) - reads, 1);
    println!("listed one key after {:.2?}", started.elapsed());
    assert_eq!(writer.list("many/").await.unwrap().len(), KEYS);
    println!("listed all keys after {:.2?}", started.elapsed());
    writer.sweep("").await.unwrap();
    println!("swept them after {:.2?}", started.elapsed());
    assert_eq!(entry_paths(&client).await.len(), 1);
}

#[tokio::test]
async fn probe_writes_only_after_a_call() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (idle, mut read_only) = (store(&proxy.address).await, Probe::default());
    let writes = proxy.writes();
    read_only.is_read_only = true;
    idle.probe(&Probe::default()).await.unwrap();
    ZooKeeperStore::new(&proxy.address).probe(&read_only).await.unwrap();
    assert_eq!(proxy.writes(), writes);
    idle.get("key").await.unwrap();
    idle.probe(&Probe::default()).await.unwrap();
    assert_eq!(proxy.writes(), writes + 2);
}

#[tokio::test]
async fn changed_resolves_on_each_kind_of_write() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let (watcher, writer) = (store(&proxy.address).await, store(&ensemble.address()).await);
    let mut seen = None;
    for is_deletion in [false, false, true] {
        watcher.get("key").await.unwrap();
        let mut changed = Box::pin(watcher.changed("key", seen));
        assert!(timeout(Duration::from_millis(200), &mut changed).await.is_err());
        let previous = seen;
        seen = match seen.filter(|_| is_deletion) {
            Some(version) => writer.delete("key", version).await.map(|_| None).unwrap(),
            None => Some(write(&writer, "key", seen).await),
        };
        within("the watch", changed).await;
        within("an earlier change", watcher.changed("key", previous)).await;
    }
}

#[tokio::test]
async fn waiter_watches_instead_of_polling() {
    let ensemble = Ensemble::start().await;
    let proxy = Proxy::start(ensemble.address_of(0)).await;
    let holder =
        builder(ZooKeeperStore::new(ensemble.address())).ttl(LIMIT).connect().await.unwrap();
    let (waiter, guard) = (locker(&proxy.address).await, holder.acquire("report").await.unwrap());
    let started = Instant::now();
    let release = async {
        eventually("two attempts", async || proxy.count(EXISTS) >= 2).await;
        assert!(started.elapsed() >= Duration::from_secs(4), "{} writes", proxy.writes());
        guard.release().await.unwrap();
    };
    join!(waiter.acquire("report"), release).0.unwrap().release().await.unwrap();
}
