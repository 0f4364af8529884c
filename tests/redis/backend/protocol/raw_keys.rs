//! Raw lock keys next to application data, prefixed locks and Cluster slots.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{AcquireError, LockOptions, Locker, LockerBuilder, OptionsError, RawKeyError};

use crate::support::{
    Fleet, Server,
    deployment::{Cluster, Deployment},
    futures::eventually_async,
};

const LONG: Duration = Duration::from_mins(1);
const ID: &str = "0123456789abcdef0123456789abcdef";

pub(crate) fn builder(urls: &str) -> LockerBuilder {
    Locker::builder().urls(urls).new_fleet().identity("pod-7").node_timeout(Duration::from_secs(2))
}

pub(crate) async fn raw(urls: &str) -> Locker {
    builder(urls).raw_lock_keys().connect().await.unwrap()
}

fn refused(error: RawKeyError) -> AcquireError {
    OptionsError::from(error).into()
}

#[tokio::test]
async fn foreign_values_are_never_changed() {
    let server = Server::start();
    let locker = raw(&server.url()).await;
    let strings = [
        ("app:bang", "!x", Some(LONG)),
        ("app:empty", "", None),
        ("app:lookalike", &format!("{ID}@example.com"), None),
        ("app:mail", "user@example.com", Some(LONG)),
        ("app:number", "7", None),
        ("app:python", ID, Some(LONG)),
    ];
    for (key, value, ttl) in strings {
        server.set_raw(key, value, ttl);
    }
    server.command(&["HSET", "app:hash", "a", "b"]);
    server.command(&["RPUSH", "app:list", "a"]);
    let _guard = locker.acquire("app:ours").await.unwrap();
    let ours = locker.holder("app:ours").await.unwrap().unwrap();
    assert_eq!(ours.identity(), "pod-7");

    let briefly = LockOptions::new().wait_timeout(Duration::from_millis(30));
    for key in strings.iter().map(|(key, ..)| *key).chain(["app:hash", "app:list"]) {
        assert!(locker.with_options(briefly).acquire_fenced(key).await.unwrap_err().is_contended());
        let nodes = locker.force_release(key, &ours).await.unwrap();
        assert_eq!((nodes.done(), nodes.failed()), (0, 0), "{key}");
    }
    for (key, value, ttl) in strings {
        let holder = locker.holder(key).await.unwrap().expect(key);
        assert_eq!((holder.identity(), holder.remaining() == Duration::MAX), ("", ttl.is_none()));
        let error = locker.force_release(key, &holder).await.unwrap_err();
        assert_eq!(error, refused(RawKeyError::ForeignValue { name: key.to_owned() }));
        assert_eq!(server.get(key).as_deref(), Some(value));
    }
    assert_eq!([server.pttl("app:hash"), server.pttl("app:list")], [-1, -1]);
    assert_eq!(locker.holders().await, Err(refused(RawKeyError::FilterRequired)));
    assert_eq!(locker.holders_with_prefix("app:").await.unwrap().len(), 7);
    assert_eq!(locker.force_release("app:ours", &ours).await.unwrap().done(), 1);
}

#[tokio::test]
async fn different_binary_values_are_different_owners() {
    let fleet = Fleet::start(3);
    let locker = raw(&fleet.urls().join(",")).await;
    let set = |node: usize, byte: &str| {
        fleet[node].ok(&[
            "EVAL",
            "return redis.call('SET', KEYS[1], string.char(ARGV[1]))",
            "1",
            "r",
            byte,
        ]);
    };
    eventually_async("all nodes", LONG, || crate::support::checks::all_vote(&locker)).await;
    set(0, "254");
    set(1, "255");
    assert_eq!(locker.holder("r").await, Ok(None));
    set(2, "255");
    assert!(locker.holder("r").await.unwrap().is_some());
}

#[tokio::test]
async fn raw_release_does_not_hand_off_to_a_prefixed_waiter() {
    let server = Server::start();
    let (raw, prefixed) =
        (raw(&server.url()).await, builder(&server.url()).connect().await.unwrap());
    let _held = prefixed.acquire("r").await.unwrap();
    tokio::spawn(async move { prefixed.acquire("r").await });
    eventually_async("the waiter", LONG, || server.exists("quorumlock:wait:r")).await;
    // Concurrent releases use the batch script.
    for names in [&["r"][..], &["a", "b", "c", "r", "s"]].repeat(20) {
        let guards = join_all(names.iter().map(|name| raw.try_acquire(name))).await;
        join_all(guards.into_iter().map(async |guard| guard.unwrap().release().await.unwrap()))
            .await;
        assert_eq!(server.get("r"), None);
    }
}

#[tokio::test]
async fn raw_releases_publish_nothing() {
    let server = Server::start();
    let locker = raw(&server.url()).await;
    let before = server.calls("publish");
    for _ in 0..100 {
        locker.try_acquire("r").await.unwrap().release().await.unwrap();
    }
    assert_eq!(server.calls("publish"), before);
}

#[tokio::test]
async fn cluster_accepts_only_raw_names_in_the_slot_of_the_prefix() {
    let cluster = Cluster::start();
    let tagged =
        builder(&cluster.url()).key_prefix("{shop}:").raw_lock_keys().connect().await.unwrap();
    let guard = tagged.acquire_fenced("{shop}:orders").await.unwrap();
    for (locker, prefix) in [(tagged, "{shop}:"), (raw(&cluster.url()).await, "{quorumlock:}")] {
        let expected =
            RawKeyError::OtherSlot { name: "orders".to_owned(), prefix: prefix.to_owned() };
        assert_eq!(locker.try_acquire("orders").await.unwrap_err(), refused(expected));
    }
    guard.release().await.unwrap();
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn raw_keys_are_refused_on_etcd() {
    let server = Server::start();
    let error =
        builder(&format!("etcd://{}", server.addr())).raw_lock_keys().connect_lazy().unwrap_err();
    assert_eq!(error, OptionsError::Unsupported { name: "raw_lock_keys", backend: "etcd" }.into());
}
