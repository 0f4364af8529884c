//! Locks on a real etcd cluster of three members, which each test starts for itself.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

mod mock;
mod locking;
mod failures;
mod jobs;
mod inputs;
mod availability;
mod renewal;
mod elections;
mod revocation;
mod backoff;
mod slow;
mod clusters;
mod load;
mod runtimes;
mod builder;
mod operations;
mod maintenance;
mod spare;
mod connect_options;
#[cfg(feature = "cli")]
mod cli;

use std::{net::TcpListener, sync::LazyLock, time::Duration};

use quorumlock::{
    ConnectError, LockGuard, LockOptions, Locker,
    etcd::etcd_client::{Client, GetOptions},
};
use support::{
    Proxy,
    etcd::Etcds,
    process,
    timing::{HALF_TTL, LIMIT, MS},
};
use test_support::{self as support, postgres};
use tokio::time::{Instant, sleep};

/// Connects to members that are given as `http://` URLs or as bare addresses.
async fn open(members: impl IntoIterator<Item = String>) -> Result<Locker, ConnectError> {
    let url = |member: String| format!("etcd://{}", member.trim_start_matches("http://"));
    Locker::open(&members.into_iter().map(url).collect::<Vec<_>>().join(",")).await
}

/// Connects, tolerating a leader election on a busy machine.
async fn connect(etcds: &Etcds) -> Locker {
    let started = Instant::now();
    loop {
        match open(etcds.urls()).await {
            Err(_) if started.elapsed() < LIMIT => {}
            connected => return connected.unwrap(),
        }
    }
}

/// The members as a list of `etcd://` or `etcds://` URLs.
fn url_list(etcds: &Etcds) -> String {
    etcds.urls().join(",").replace("http", "etcd")
}

/// Starts a server that has the same cluster and member ID in every call, like a default installation.
fn default_server() -> Etcds {
    // The IDs derive from the advertised peer URL, which a single member never uses.
    static PEER: LazyLock<TcpListener> =
        LazyLock::new(|| TcpListener::bind("127.0.0.1:0").unwrap());
    let peer = format!("http://{}", PEER.local_addr().unwrap());
    let ids = ["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("m0={peer}")];
    Etcds::with_args(1, &[&["--unsafe-no-fsync"], &ids[..]].concat())
}

/// Returns a plain client for inspecting etcd.
async fn observer(etcds: &Etcds) -> Client {
    Client::connect([&etcds.urls()[0]], None).await.unwrap()
}

/// Returns the library's keys in creation order.
async fn keys(client: &mut Client) -> Vec<String> {
    let found = client.get("quorumlock/", Some(GetOptions::new().with_prefix())).await.unwrap();
    let mut keys: Vec<_> = found.kvs().iter().map(|kv| (kv.create_revision(), kv.key())).collect();
    keys.sort_unstable();
    keys.into_iter().map(|(_, key)| String::from_utf8_lossy(key).into_owned()).collect()
}

/// Deletes the holder's key, as an operator might.
async fn delete_key(client: &mut Client) {
    let key = keys(client).await.swap_remove(0);
    client.delete(key, None).await.unwrap();
}

async fn wait_for_keys(client: &mut Client, count: usize) {
    let started = Instant::now();
    while keys(client).await.len() != count {
        assert!(started.elapsed() < LIMIT, "{:?}", keys(client).await);
        sleep(MS(5)).await;
    }
}

/// Waits until no keys or leases remain. A released lock's lease may be kept for reuse until it
/// expires.
async fn wait_until_clean(client: &mut Client) {
    wait_for_keys(client, 0).await;
    let started = Instant::now();
    loop {
        let (keys, leases) = (keys(client).await, client.leases().await.unwrap());
        if keys.is_empty() && leases.leases().is_empty() {
            return;
        }
        assert!(started.elapsed() < LIMIT, "{keys:?} {leases:?}");
        sleep(MS(20)).await;
    }
}

fn ttl(ms: u64) -> LockOptions {
    LockOptions::new().ttl(MS(ms))
}

/// Connects to the first member through a proxy.
async fn connect_by_proxy(etcds: &Etcds) -> (Locker, Proxy) {
    let proxy = Proxy::start(etcds.port(0));
    (open([proxy.addr()]).await.unwrap(), proxy)
}

/// Acquires `count` locks with default options.
async fn hold(locker: &Locker, count: usize) -> Vec<LockGuard> {
    let acquire = async |index: usize| locker.acquire(&format!("held-{index}")).await.unwrap();
    futures::future::join_all((0..count).map(acquire)).await
}

/// Waits until every lock has been renewed again. Panics if one is lost.
async fn wait_for_renewal(guards: &[LockGuard]) {
    // The clock reads are ordered so that a pause between them cannot be mistaken for a renewal.
    let expiry = |guard: &LockGuard| {
        let remaining = guard.remaining();
        Instant::now() + remaining
    };
    let expiries: Vec<Instant> = guards.iter().map(expiry).collect();
    for (guard, expiry) in guards.iter().zip(expiries) {
        while Instant::now() + guard.remaining() < expiry + MS(100) && !guard.is_lost() {
            sleep(MS(10)).await;
        }
    }
    assert_eq!(guards.iter().filter(|guard| guard.is_lost()).count(), 0, "locks were lost");
}
