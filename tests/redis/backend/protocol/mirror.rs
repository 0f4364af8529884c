//! A server that is also a cache.

use std::time::Duration;

use quorumlock::{Locker, LockerBuilder, NodeState, Once, ResumeError};

use crate::support::{
    Server,
    acl::user_url,
    checks::key,
    futures::eventually_async,
    quarantine::connect_despite_quarantine,
    timing::{HOUR, LIMIT},
};

const MIRROR_PERMISSIONS: [&str; 4] = ["+hmget", "+hset", "+hdel", "+hscan"];

fn cache(megabytes: u64) -> Server {
    Server::with_args(&[
        "--maxmemory",
        &format!("{megabytes}mb"),
        "--maxmemory-policy",
        "volatile-lru",
    ])
}

fn builder(url: impl AsRef<str>) -> LockerBuilder {
    Locker::builder().new_fleet().urls(url.as_ref()).node_timeout(Duration::from_secs(2))
}

/// Evicts every key with a TTL, and leaves the server out of memory.
async fn squeeze(server: &Server) {
    server.ok(&["CONFIG", "SET", "maxmemory", "1"]);
    let is_done = || server.info("keyspace")["db0"].contains("expires=0");
    eventually_async("the eviction", LIMIT, is_done).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_records_survive_a_full_server() {
    let server = cache(100);
    let connect = async || {
        let url = user_url(&server, "locks", &MIRROR_PERMISSIONS);
        builder(url).without_renewal().ttl(2 * LIMIT).max_ttl(2 * LIMIT).connect().await.unwrap()
    };
    let (locker, rival) = (connect().await, connect().await);
    let run = async || locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    let _outcome = run().await;
    let (mut kept, released) =
        (locker.acquire("kept").await.unwrap(), locker.acquire("released").await.unwrap());
    squeeze(&server).await;
    assert!(rival.try_acquire("kept").await.unwrap_err().is_contended());
    assert!(rival.holder("kept").await.unwrap().is_some());
    kept.extend(2 * LIMIT).await.unwrap();
    released.release().await.unwrap();

    server.ok(&["CONFIG", "SET", "maxmemory", "100mb"]);
    rival.acquire("released").await.unwrap().release().await.unwrap();
    assert!(rival.try_acquire("kept").await.unwrap_err().is_contended());
    assert_eq!(run().await, Once::AlreadyRan);
    kept.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_writes_are_reported_before_the_first_use() {
    let server = cache(100);
    server.ok(&["CONFIG", "SET", "maxmemory", "1"]);
    let locker = builder(server.url()).connect_lazy().unwrap();
    let is_reported = || matches!(locker.nodes()[0].state, NodeState::Unwritable { .. });
    eventually_async("the refusal", LIMIT, is_reported).await;
    server.ok(&["CONFIG", "SET", "maxmemory", "100mb"]);
    locker.acquire("x").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_cannot_evict_runs_no_hash_command() {
    for args in [["--maxmemory", "100mb"], ["--maxmemory-policy", "volatile-lru"]] {
        let server = Server::with_args(&args);
        let locker = builder(server.url()).connect().await.unwrap();
        let _outcome = locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
        assert_eq!(["hmget", "hset", "hdel", "hscan"].map(|command| server.calls(command)), [0; 4]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_cannot_mirror_is_diagnosed_and_loses_an_evicted_lock() {
    let server = cache(100);
    let mirroring = builder(user_url(&server, "new", &MIRROR_PERMISSIONS)).connect().await.unwrap();
    let advice = async |locker: &Locker| locker.diagnose().await[0].problems.join("\n");
    let held = mirroring.acquire("mirrored").await.unwrap();
    assert!(!advice(&mirroring).await.contains("evict"));

    let locker = builder(user_url(&server, "old", &[])).without_renewal().connect().await.unwrap();
    assert!(advice(&locker).await.contains("+hmget +hset +hdel +hscan"));
    let marker = || server.get("quorumlock:marker").unwrap();
    assert!(
        !marker().contains("evicted_keys: 18446744073709551615") || marker().contains("waiting")
    );
    let (mut extended, released) =
        (locker.acquire("a").await.unwrap(), locker.acquire("b").await.unwrap());
    squeeze(&server).await;
    server.ok(&["CONFIG", "SET", "maxmemory", "100mb"]);
    assert!(!server.exists(&key("a")));
    eventually_async("the quarantine", LIMIT, || marker().contains("waiting")).await;
    assert!(extended.extend(LIMIT / 2).await.unwrap_err().is_lost());
    assert!(released.release().await.unwrap_err().is_lost());
    held.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn inspector_without_hash_permissions_reports_the_true_state_and_frees_nothing() {
    let server = cache(100);
    let locker = builder(server.url()).connect().await.unwrap();
    let _guard = locker.acquire("x").await.unwrap();
    let inspector = builder(user_url(&server, "old", &[])).inspect_only().connect().await.unwrap();
    assert_eq!(inspector.nodes()[0].state, NodeState::Voting);
    let holder = inspector.holder("x").await.unwrap().unwrap();
    let locking = connect_despite_quarantine(builder(user_url(&server, "old", &[]))).await;
    for client in [inspector, locking] {
        let error = client.force_release("x", &holder).await.unwrap_err().to_string();
        assert!(error.contains("+hmget") && server.exists(&key("x")), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_cannot_mirror_leaves_a_mirrored_ticket_alone() {
    // The mirror of a server that could not evict at first is shared without a quarantine.
    let server = Server::with_args(&["--maxmemory", "100mb"]);
    builder(server.url()).connect().await.unwrap().shutdown().await;
    server.ok(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    let locker = builder(server.url()).connect().await.unwrap();
    let ticket = locker.acquire("x").await.unwrap().detach(HOUR).await.unwrap();
    let worker = builder(user_url(&server, "old", &[])).wait_timeout(Duration::ZERO);
    let error = worker.connect().await.unwrap().resume(&ticket).await.unwrap_err().to_string();
    assert!(error.contains("+hmget +hset +hdel +hscan"), "{error}");
    locker.resume(&ticket).await.unwrap().release().await.unwrap();
    assert_eq!(locker.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_tickets_work_unprotected_if_scripts_cannot_call_time() {
    // ROLE is permitted by the ACL, but not in scripts.
    let renamed = "--rename-command TIME  --rename-command ROLE TIME";
    let args = format!("--maxmemory 100mb --maxmemory-policy volatile-lru {renamed}");
    let server = Server::with_args(&args.split(' ').collect::<Vec<_>>());
    builder(server.url()).connect().await.unwrap().shutdown().await;
    // Version 0.1.3 has added this line, although it could not lock.
    let marker = server.get("quorumlock:marker").unwrap();
    server.set_raw("quorumlock:marker", &format!("{marker}\nmirror: 1f"), None);

    let locker = builder(server.url()).connect().await.unwrap();
    let ticket = locker.acquire_fenced("x").await.unwrap().detach(HOUR).await.unwrap();
    locker.resume(&ticket).await.unwrap().release().await.unwrap();
    let diagnosis = locker.diagnose().await.remove(0);
    let problems = diagnosis.problems.join("\n");
    assert!(
        problems.contains("may evict locks") && problems.contains("forbids TIME"),
        "{problems}"
    );
    assert_eq!(diagnosis.missing_permissions, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn administration_uses_the_mirror_before_the_first_inspection() {
    let server = cache(100);
    let locker = builder(server.url()).connect().await.unwrap();
    let lazy = || builder(server.url()).connect_lazy().unwrap();
    for _ in 0..5 {
        let _outcome = locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
        server.del("quorumlock:done:job");
        assert_eq!(lazy().completions().await.unwrap(), ["job"]);
        assert!(lazy().delete_completion("job").await.unwrap());
        assert_eq!(locker.completion_ttl("job").await, Ok(None));
        assert!(!lazy().diagnose().await[0].problems.concat().contains("evict"));
    }
}
