//! Invalid input is rejected with a specific error before any request is sent.

use std::{assert_matches, error::Error, time::Duration};

use quorumlock::{
    AcquireError, ConnectError, ExtendError, LockOptions, Locker, LockerBuilder, OptionsError,
    fred::types::config::Config, internal::RedisNode,
};

use crate::support::{
    Fleet, Server,
    timing::{LIMIT, MS},
};

const PASSWORD: &str = "hunter2";
const URL_WITH_PASSWORD: &str = "redis://alice:hunter2@127.0.0.1";

/// Returns the `Display` and `Debug` output of an error and all its sources.
fn all_text(error: &dyn Error) -> String {
    let mut text = format!("{error}\n{error:?}\n{error:#?}");
    if let Some(source) = error.source() {
        text = text + "\n" + &all_text(source);
    }
    text
}

#[track_caller]
fn assert_names(error: &OptionsError, names: &[&str]) {
    let text = error.to_string().to_lowercase();
    assert!(names.iter().all(|name| text.contains(name)), "{text:?} should name {names:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_names_and_options_send_no_request() {
    let fleet = Fleet::start(2);
    let locker = Locker::builder().nodes(fleet.urls()).new_fleet().node_timeout(MS(2_000));
    let locker = locker.connect().await.unwrap();
    let mut held = locker.acquire("held").await.unwrap();
    let before: Vec<u64> = fleet.iter().map(Server::operations).collect();
    let ttl = |span| LockOptions::new().ttl(span);
    // The limit is 1,024 bytes, not characters.
    let [long, accented] = ["x".repeat(1_025), "\u{e9}".repeat(513)];
    for (name, options, named) in [
        ("a", ttl(Duration::ZERO), &["ttl 0ns", "drift"][..]),
        ("a", ttl(Duration::from_micros(400)), &["ttl 0ns", "drift"]),
        ("a", ttl(MS(2)), &["ttl 2ms", "drift"]),
        ("a", ttl(MS(10_001)), &["ttl", "max_ttl 10s"]),
        ("a", ttl(Duration::MAX), &["ttl", "max_ttl 10s"]),
        ("a", ttl(MS(150)), &["node_timeout 2s", "ttl of 150ms"]),
        ("", LockOptions::new(), &["lock name", "empty"]),
        (&long, LockOptions::new(), &["lock name", "1024"]),
        (&accented, LockOptions::new(), &["lock name", "1024"]),
    ] {
        let error = locker.with_options(options).acquire(name).await.unwrap_err();
        assert!(!error.is_retryable());
        let AcquireError::Options(error) = error else { panic!("{error:?}") };
        assert_names(&error, named);
    }
    for span in [Duration::ZERO, MS(2), Duration::MAX] {
        let error = held.extend(span).await.unwrap_err();
        let ExtendError::Options(error) = error else { panic!("{error:?}") };
        assert_names(&error, &["ttl"]);
    }
    assert!(fleet.iter().map(Server::operations).eq(before), "nothing is sent");
    held.release().await.unwrap();
}

#[tokio::test]
async fn invalid_builder_options_open_no_connection() {
    type Set = fn(LockerBuilder) -> LockerBuilder;
    let cases: [(Set, &[&str]); 6] = [
        (|builder| builder.node_timeout(Duration::ZERO), &["node_timeout", "zero"]),
        (|builder| builder.connect_timeout(Duration::ZERO), &["connect_timeout", "zero"]),
        (|builder| builder.max_in_flight(0), &["max_in_flight", "zero"]),
        (|builder| builder.ttl(Duration::ZERO), &["ttl 0ns", "drift"]),
        (|builder| builder.ttl(MS(61_000)), &["ttl 61s", "max_ttl 10s"]),
        (|builder| builder.node_timeout(MS(10_000)), &["node_timeout 10s", "ttl"]),
    ];
    let server = Server::start();
    for (set, named) in cases {
        let error = set(Locker::builder().urls(&server.url())).connect().await.unwrap_err();
        let ConnectError::Options(error) = error else { panic!("{error:?}") };
        assert_names(&error, named);
    }
    assert_eq!(server.total_connections(), 0);
}

// Passwords.

#[track_caller]
fn assert_keeps_secret(text: &str) {
    assert!(!text.contains(PASSWORD), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_do_not_show_passwords() {
    for url in [
        "redis://:hunter2@127.0.0.1:notaport",
        "redis://alice:hunter2@127.0.0.1/notadb",
        "redis://alice:hunter2@",
        "http://alice:hunter2@127.0.0.1",
        "redis-sentinel://alice:hunter2@127.0.0.1:1",
        "alice:hunter2@127.0.0.1",
        "redis://alice:hunter2@127.0.0.1:1:1",
        "redis://alice:hunter2@a@127.0.0.1:port",
    ] {
        let error = Locker::open(url).await.unwrap_err();
        assert_matches!(error, ConnectError::Config(_), "{url}: {error:?}");
        assert_keeps_secret(&all_text(&error));
    }
    let url = URL_WITH_PASSWORD;
    assert_keeps_secret(&all_text(
        &Locker::builder().nodes([url, url]).connect().await.unwrap_err(),
    ));
    assert_keeps_secret(&all_text(&Locker::builder().nodes([url]).connect().await.unwrap_err()));

    let server = Server::with_args(&["--requirepass", "another"]);
    let url = format!("redis://:hunter2@{}", server.addr());
    assert_keeps_secret(&all_text(&Locker::open(&url).await.unwrap_err()));
    server.kill();
    let down = Locker::builder().new_fleet().urls(&url).connect_timeout(MS(300));
    assert_keeps_secret(&all_text(&down.connect().await.unwrap_err()));
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_client_does_not_show_passwords() {
    let server = Server::with_args(&["--requirepass", PASSWORD]);
    let url = format!("redis://:hunter2@{}", server.addr());
    let builder = Locker::builder().new_fleet().urls(&url);
    let configs = Locker::builder().fred_configs([Config::from_url(URL_WITH_PASSWORD).unwrap()]);
    assert_keeps_secret(&format!("{builder:?} {configs:?}"));
    let node = RedisNode::from_url(&url, LIMIT).unwrap();
    assert_keeps_secret(&format!("{node:?} {:?}", node.connect(&[]).await.unwrap()));
    let locker = builder.connect().await.unwrap();
    let guard = locker.acquire("a").await.unwrap();
    assert_keeps_secret(&format!("{locker:?} {guard:?}"));
    server.kill();
    assert_keeps_secret(&all_text(&locker.try_acquire("b").await.unwrap_err()));
}
