//! A server that refuses writes or connections is reported, and recovers without a quarantine.

use std::{fs, path::Path, time::Duration};

use quorumlock::{Locker, LockerBuilder, NodeState};

use crate::support::{Proxy, Server, client::start_fleet, eventually, timing::LIMIT};

const TTL: Duration = Duration::from_secs(30);

/// The error codes of the causes. Redis before 7.0 exempts scripts from `min-replicas-to-write`.
fn causes() -> &'static [&'static str] {
    let is_old = !Server::start().is_at_least(7);
    if is_old { &["OOM", "MISCONF"] } else { &["OOM", "MISCONF", "NOREPLICAS"] }
}

fn set_refusal(server: &Server, cause: &str, is_on: bool) {
    let number = if is_on { "1" } else { "0" };
    match cause {
        "OOM" => server.ok(&["CONFIG", "SET", "maxmemory", number]),
        "NOREPLICAS" => server.ok(&["CONFIG", "SET", "min-replicas-to-write", number]),
        _ if is_on => {
            fail_snapshot(server);
            server.ok(&["CONFIG", "SET", "save", "3600 1"]);
        }
        _ => server.ok(&["CONFIG", "SET", "save", ""]),
    }
}

/// Makes `BGSAVE` fail, by putting a directory in the place of its file.
fn fail_snapshot(server: &Server) {
    let setting =
        |name| server.command(&["CONFIG", "GET", name]).into_array().remove(1).into_text().unwrap();
    fs::create_dir_all(Path::new(&setting("dir")).join(setting("dbfilename"))).unwrap();
    server.command(&["BGSAVE"]);
    eventually("the failure", LIMIT, || {
        server.info("persistence")["rdb_last_bgsave_status"] == "err"
    });
}

fn builder(url: impl AsRef<str>) -> LockerBuilder {
    Locker::builder().new_fleet().ttl(TTL).max_ttl(TTL * 2).urls(url.as_ref())
}

fn is_unwritable(locker: &Locker, cause: &str) -> bool {
    !locker.is_ready()
        && matches!(&locker.nodes()[0].state, NodeState::Unwritable { why } if why.contains(cause))
}

fn subscriptions(server: &Server) -> usize {
    server.command(&["PUBSUB", "CHANNELS"]).into_array().len()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn readiness_agrees_with_acquisitions_and_recovers() {
    for cause in causes() {
        let server = Server::start();
        let locker = builder(server.url()).connect().await.unwrap();
        let marker = server.get("quorumlock:marker");
        set_refusal(&server, cause, true);
        let error = locker.try_acquire("r").await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
        assert!(is_unwritable(&locker, cause), "{:?}", locker.nodes());
        let error = locker.wait_until_ready().await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("quarantine"), "{error}");
        set_refusal(&server, cause, false);
        eventually("the recovery", LIMIT, || locker.is_ready());
        locker.try_acquire("r").await.unwrap().release().await.unwrap();
        assert_eq!(server.get("quorumlock:marker"), marker);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn new_inspecting_client_reports_the_refusal_without_writing() {
    for cause in causes() {
        let server = Server::start();
        set_refusal(&server, cause, true);
        let observer = builder(server.url()).inspect_only().connect().await.unwrap();
        assert!(is_unwritable(&observer, cause), "{:?}", observer.nodes());
        let problems = observer.diagnose().await.remove(0).problems;
        assert!(problems.iter().any(|problem| problem.contains(cause)), "{problems:?}");
        #[cfg(feature = "cli")]
        for (subcommand, code) in [("status", 69), ("doctor", 1)] {
            let output = test_support::cli!(server.url()).arg(subcommand).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{output:?}");
            assert!(String::from_utf8_lossy(&output.stdout).contains(cause), "{output:?}");
        }
        set_refusal(&server, cause, false);
        eventually("the recovery", LIMIT, || observer.is_ready() && subscriptions(&server) == 1);
        assert_eq!(server.info("persistence")["rdb_changes_since_last_save"], "0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_server_reports_the_refusal_and_votes_afterwards() {
    // Only a full server accepts a marker.
    for (cause, failure) in [("OOM", "OOM command"), ("MISCONF", "cannot be written to")] {
        let server = Server::start();
        set_refusal(&server, cause, true);
        let locker = builder(server.url()).connect().await.unwrap();
        eventually("the state", LIMIT, || is_unwritable(&locker, cause));
        let error = locker.try_acquire("r").await.unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains(failure), "{error}");
        set_refusal(&server, cause, false);
        eventually("the recovery", LIMIT, || locker.is_ready());
        locker.acquire("r").await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_release_does_not_hide_the_cause() {
    let server = Server::start();
    let locker = builder(server.url()).connect().await.unwrap();
    let guard = locker.acquire("r").await.unwrap();
    set_refusal(&server, "MISCONF", true);
    guard.release().await.unwrap_err();
    eventually("the state", LIMIT, || is_unwritable(&locker, "MISCONF"));
    let error = locker.try_acquire("other").await.unwrap_err();
    assert!(error.to_string().contains("MISCONF"), "{error}");
    set_refusal(&server, "MISCONF", false);
    eventually("the recovery", LIMIT, || locker.is_ready());
    locker.try_acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_replicas_are_reported_only_if_they_stop_acquisitions() {
    let server = Server::start();
    builder(server.url()).connect().await.unwrap().shutdown().await;
    set_refusal(&server, "NOREPLICAS", true);
    let locker = builder(server.url()).connect().await.unwrap();
    assert_eq!(locker.is_ready(), locker.try_acquire("r").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn server_that_can_evict_or_ignores_a_failed_snapshot_is_writable() {
    let server = Server::with_args(&["--maxmemory", "4mb", "--maxmemory-policy", "volatile-lru"]);
    fail_snapshot(&server);
    let observer = builder(server.url()).inspect_only().allow_eviction().connect().await.unwrap();
    for index in 0..100 {
        server.set_raw(&format!("cache:{index}"), &"x".repeat(50_000), Some(TTL));
        let problems = observer.diagnose().await.remove(0).problems.concat();
        assert!(!problems.contains("accepting writes"), "{problems}");
    }
    assert_ne!(server.info("stats")["evicted_keys"], "0");
    assert!(
        builder(server.url()).inspect_only().allow_eviction().connect().await.unwrap().is_ready()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn reclaimed_lock_and_elapsed_quarantine_outlast_full_memory() {
    let (server, ttl) = (Server::start(), Duration::from_secs(4));
    let builder = Locker::builder().ttl(ttl).max_ttl(ttl).node_timeout(ttl / 4);
    start_fleet(&server.url());
    let locker = builder.urls(&server.url()).connect().await.unwrap();
    let guard = locker.acquire("r").await.unwrap();
    set_refusal(&server, "OOM", true);
    locker.try_acquire("other").await.unwrap_err();
    set_refusal(&server, "OOM", false);
    server.ok(&["FLUSHALL"]);
    eventually("the reclaimed key", LIMIT, || server.exists("quorumlock:lock:r"));
    set_refusal(&server, "OOM", true);
    let state = || locker.nodes().remove(0).state;
    // The end of the quarantine cannot be observed while the node is unwritable.
    tokio::time::sleep(ttl + Duration::from_secs(1)).await;
    eventually("the failed admission", LIMIT, || state().to_string().contains("OOM"));
    set_refusal(&server, "OOM", false);
    eventually("the admission", LIMIT, || {
        assert!(!matches!(state(), NodeState::Quarantined { until: Some(_), .. }));
        locker.is_ready()
    });
    guard.release().await.unwrap();
}

/// Makes the next `count` subscriptions fail as on a full Redis 8.8.
fn refuse_subscriptions(proxy: &Proxy, count: usize) {
    let script = "return redis.error_reply('OOM command not allowed when used memory > maxmemory')";
    let eval = format!("*4\r\n$4\r\nEVAL\r\n${}\r\n{script}\r\n$1\r\n0", script.len());
    (0..count).for_each(|_| proxy.rewrite_once("*2\r\n$9\r\nSUBSCRIBE", &eval));
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_reconnects_to_a_full_server_that_refuses_subscriptions() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let locker = builder(proxy.url()).connect().await.unwrap();
    let mut guard = locker.acquire("r").await.unwrap();
    set_refusal(&server, "OOM", true);
    refuse_subscriptions(&proxy, 1_000);
    proxy.cut_once();
    eventually("the reconnection", LIMIT, || is_unwritable(&locker, "OOM"));
    guard.extend(TTL).await.unwrap();
    assert!(locker.try_acquire("r").await.unwrap_err().is_contended());
    let operator = builder(proxy.url()).inspect_only().connect().await.unwrap();
    assert_eq!(operator.holders().await.unwrap().len(), 1);
    guard.release().await.unwrap();
    assert_eq!(proxy.pending_rewrites(), 1_000);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unexpectedly_refused_subscription_is_retried_later() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    refuse_subscriptions(&proxy, 2);
    let locker = builder(proxy.url()).connect().await.unwrap();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    assert_eq!(subscriptions(&server), 0);
    eventually("the subscription", LIMIT * 2, || subscriptions(&server) == 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_fails_if_the_server_accepts_no_connection() {
    let server = Server::start();
    let locker = builder(server.url()).connect().await.unwrap();
    let _guard = locker.acquire("r").await.unwrap();
    let holder = locker.holder("r").await.unwrap().unwrap();
    let mut admin = server.send(&["CONFIG", "SET", "maxclients", "1"]);
    admin.receive().unwrap();
    let error = locker.force_release("r", &holder).await.unwrap_err();
    assert!(error.is_no_quorum(), "{error}");
    admin.command(&["CONFIG", "SET", "maxclients", "100"]).unwrap();
    assert_eq!(locker.force_release("r", &holder).await.unwrap().done(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn longer_extension_succeeds_or_names_the_cause() {
    for cause in causes() {
        let server = Server::start();
        let locker = builder(server.url()).connect().await.unwrap();
        let mut guard = locker.acquire("r").await.unwrap();
        set_refusal(&server, cause, true);
        match guard.extend(TTL * 2).await {
            Ok(()) => assert_eq!(*cause, "OOM"),
            Err(error) => assert!(error.to_string().contains(cause), "{error}"),
        }
        set_refusal(&server, cause, false);
        eventually("the recovery", LIMIT, || locker.is_ready());
        guard.extend(TTL * 2).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn acquisition_that_is_resent_to_a_full_server_leaves_no_key() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let locker = builder(proxy.url()).ttl(TTL * 2).node_timeout(TTL / 6).connect().await.unwrap();
    locker.acquire("first").await.unwrap().release().await.unwrap();
    let is_set = || server.command(&["GET", "quorumlock:lock:r"]).into_text().is_some();
    proxy.drop_replies();
    let client = locker.clone();
    let attempt = tokio::spawn(async move { client.try_acquire("r").await.map(drop) });
    eventually("the grant", LIMIT, is_set);
    set_refusal(&server, "OOM", true);
    proxy.cut_and_pass();
    let result = attempt.await.unwrap();
    assert!(!result.is_err_and(|error| error.is_contended()));
    eventually("the release", LIMIT, || !is_set());
}

#[tokio::test]
async fn held_lock_does_not_end_the_outage_of_a_full_server() {
    let warnings = crate::support::logs::Logs::default();
    let _logging = warnings.capture_warnings();
    let server = Server::start();
    let builder = || Locker::builder().urls(&server.url()).new_fleet().ttl(LIMIT).max_ttl(LIMIT);
    let (holder, locker) = (builder().connect().await.unwrap(), builder().connect().await.unwrap());
    let _held = holder.acquire("held").await.unwrap();
    let locker = locker
        .with_options(quorumlock::LockOptions::new().wait_timeout(Duration::from_millis(300)));

    // Each call that gives up would log the outage again if the refusal had ended it.
    server.ok(&["CONFIG", "SET", "maxmemory", "1"]);
    for _ in 0..3 {
        assert!(locker.acquire("free").await.unwrap_err().is_no_quorum());
        assert!(locker.try_acquire("held").await.unwrap_err().is_contended());
    }
    let messages = warnings.messages();
    assert_eq!(messages.concat().matches("too few nodes are voting").count(), 1, "{messages:?}");
}
