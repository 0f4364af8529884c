//! Host names that move or are slow to resolve.
//!
//! The client runs in a child process with `lookup_shim.c`.

use std::{env, time::Duration};

use quorumlock::Locker;

use crate::{
    hosted::{
        addresses::{DEAD, drop_packets},
        common::lock_and_release,
    },
    support::{Server, Twin, twin::say, wall_clock::build},
};

const URL: &str = "QUORUMLOCK_TEST_URL";
const MOVE_MS: &str = "QUORUMLOCK_MOVE_MS";
const LIMIT: Duration = Duration::from_secs(45);

#[derive(Clone, Copy)]
enum Name {
    /// It leads to an address that drops packets, until it moves after 1 s.
    Moves,
    /// The first name server is silent, so each lookup takes 5 s.
    Slow,
    Unanswered,
}

#[tokio::test]
async fn client_process() {
    let Ok(url) = env::var(URL) else { return };
    let mut builder = Locker::builder().urls(&url);
    if url.starts_with("redis") {
        builder = builder.new_fleet();
    }
    if env::var(MOVE_MS).unwrap() != "0" {
        // The first attempt must succeed, because it never times out.
        builder = builder.connect_timeout(LIMIT * 2);
    }

    match builder.connect().await {
        Ok(client) => {
            lock_and_release(&client).await;
            if url.starts_with("redis:") && env::var(MOVE_MS).unwrap() == "0" {
                // A listing opens another connection, after the first answer has expired.
                tokio::time::sleep(Duration::from_secs(3)).await;
                client.holders().await.unwrap();
                let lazy = Locker::builder().urls(&url).connect_lazy().unwrap();
                drop(lazy.try_acquire("lazy").await.unwrap());
            }
            say("locked");
        }
        Err(error) => say(&error.to_string()),
    }
}

/// Returns `locked` or the client's error, when a name replaces 127.0.0.1 in the URL.
fn outcome(url: &str, name: Name) -> String {
    outcome_of("hosted::lookups::client_process", url, name)
}

fn outcome_of(process: &str, url: &str, name: Name) -> String {
    let (move_ms, lookup_ms) = match name {
        Name::Moves => ("1000", "0"),
        Name::Slow => ("0", "5100"),
        Name::Unanswered => ("0", "600000"),
    };
    let directory = tempfile::tempdir().unwrap();
    let shim =
        build("tests/redis/hosted/lookup_shim.c", directory.path()).expect("a C compiler, `cc`");
    let variables = [
        (URL, &*url.replace("127.0.0.1", "locks.test")),
        (MOVE_MS, move_ms),
        ("QUORUMLOCK_LOOKUP_MS", lookup_ms),
        ("LD_PRELOAD", shim.to_str().unwrap()),
    ];
    Twin::start_with(process, &variables).says("", LIMIT)
}

#[tokio::test]
async fn redis_follows_a_name_that_moves() {
    let server = Server::start();
    let _dead = drop_packets(DEAD, server.port());
    assert_eq!(outcome(&server.url(), Name::Moves), "locked");
}

#[test]
#[ignore = "slow"]
fn redis_connects_despite_slow_lookups() {
    let server = Server::start();
    assert_eq!(outcome(&server.url(), Name::Slow), "locked");
}

#[test]
#[ignore = "slow"]
fn sentinel_connects_despite_slow_lookups() {
    let master = Server::start();
    let sentinel = Server::sentinel(&format!("sentinel monitor m 127.0.0.1 {} 1\n", master.port()));
    let url = format!("redis-sentinel://{}?sentinelServiceName=m", sentinel.addr());
    assert_eq!(outcome(&url, Name::Slow), "locked");
}

#[test]
#[ignore = "slow"]
fn error_names_an_unanswered_lookup() {
    let server = Server::start();
    let scheme = if cfg!(feature = "rustls") { "rediss" } else { "redis" };
    let error = outcome(&format!("{scheme}://{}", server.addr()), Name::Unanswered);
    assert!(error.contains("DNS lookup of locks.test") && !error.contains("TLS"), "{error}");
}

#[cfg(feature = "postgres")]
#[tokio::test]
#[ignore = "slow"]
async fn postgres_is_reached_despite_a_move_or_slow_lookups() {
    let server = crate::support::postgres::Postgres::start();
    let _dead = drop_packets(DEAD, server.port());
    assert_eq!(outcome(&server.tcp_url(), Name::Moves), "locked");
    assert_eq!(outcome(&server.tcp_url(), Name::Slow), "locked");
    let error = outcome(&server.tcp_url(), Name::Unanswered);
    assert!(error.contains("DNS lookup of locks.test"), "{error}");
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn etcd_is_reached_after_a_move() {
    let etcd = crate::support::etcd::Etcds::start(1);
    let _dead = drop_packets(DEAD, etcd.port(0));
    assert_eq!(outcome(&format!("etcd://127.0.0.1:{}", etcd.port(0)), Name::Moves), "locked");
}

#[cfg(any(feature = "etcd", feature = "mysql"))]
fn check_slow_lookups(url: &str) {
    assert_eq!(outcome(url, Name::Slow), "locked");
    let error = outcome(url, Name::Unanswered);
    assert!(error.contains("DNS lookup of locks.test"), "{error}");
}

#[cfg(feature = "etcd")]
#[test]
#[ignore = "slow"]
fn etcd_connects_despite_slow_lookups() {
    let etcd = crate::support::etcd::Etcds::start(1);
    check_slow_lookups(&format!("etcd://127.0.0.1:{}", etcd.port(0)));
}

#[cfg(feature = "mysql")]
#[test]
#[ignore = "slow"]
fn mysql_connects_despite_slow_lookups() {
    let server = crate::support::mysql::MySql::start();
    check_slow_lookups(&server.url());
}

/// Holds a few locks while other tasks acquire and release theirs, and reports how many were lost.
#[cfg(feature = "mysql")]
#[tokio::test]
async fn busy_client_process() {
    use futures::future::{join_all, try_join_all};
    use tokio::time::{sleep, timeout};

    const HELD: usize = 5;
    const BUSY_TASKS: usize = 32;
    /// Longer than the TTL.
    const BUSY_FOR: Duration = Duration::from_secs(12);

    let Ok(url) = env::var(URL) else { return };
    let client = Locker::builder().urls(&url).connect_timeout(LIMIT).connect().await.unwrap();
    let mut guards = Vec::new();
    for index in 0..HELD {
        guards.push(client.acquire(&format!("held-{index}")).await.unwrap());
    }

    let cycle = async |index: usize| client.acquire(&format!("busy-{index}")).await.map(drop);
    let stay_busy = async |index| {
        loop {
            if cycle(index).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        }
    };
    timeout(BUSY_FOR, join_all((0..BUSY_TASKS).map(stay_busy))).await.unwrap_err();
    let lost = guards.iter().filter(|guard| guard.is_lost()).count();

    if lost == 0 {
        // The renewals must not have starved the other calls instead.
        try_join_all((BUSY_TASKS..2 * BUSY_TASKS).map(cycle)).await.unwrap();
    }
    say(&format!("{lost} lost"));
}

#[cfg(feature = "mysql")]
#[test]
#[ignore = "slow"]
fn mysql_keeps_its_locks_beside_busy_tasks_despite_slow_lookups() {
    let server = crate::support::mysql::MySql::start();
    let proxy = crate::support::Proxy::start(server.port());
    proxy.delay(Duration::from_millis(50));
    let url = format!("mysql://root@{}/app?ssl-mode=DISABLED", proxy.addr());
    assert_eq!(outcome_of("hosted::lookups::busy_client_process", &url, Name::Slow), "0 lost");
}
