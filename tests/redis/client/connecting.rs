//! Node validation, connection errors and cleanup after a failed connect.

use std::{
    assert_matches,
    future::Future,
    io,
    pin::pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use quorumlock::{
    ConfigError, ConnectError, Locker, NodeFailure, NodeOutcome, NodeReports,
    fred::types::config::{Config, Server as FredServer, ServerConfig},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::support::{Fleet, Server, client::builder, eventually, timing::LIMIT};

/// The connect timeout for unresponsive servers. Healthy servers beside them must also meet it.
const CONNECT: Duration = Duration::from_secs(2);

#[track_caller]
fn assert_no_clients<'a>(servers: impl IntoIterator<Item = &'a Server>) {
    let servers: Vec<&Server> = servers.into_iter().collect();
    eventually("the last client", LIMIT, || servers.iter().all(|server| server.clients() == 0));
}

#[track_caller]
fn assert_unfit(error: &ConnectError, addr: &str, reason: &str) {
    let ConnectError::Unfit { node, reason: given } = error else { panic!("{error:?}") };
    assert_eq!(node.as_str(), addr);
    assert!(given.contains(reason), "{given:?} should say {reason:?}");
}

/// Asserts that these nodes are reported as unreachable, each with a cause.
#[track_caller]
fn assert_unreachable(nodes: &NodeReports, addrs: &[String]) {
    let names: Vec<&str> = nodes.iter().map(|report| report.node.as_str()).collect();
    assert_eq!(names, addrs);
    for report in nodes {
        let NodeOutcome::Failed(NodeFailure::Unreachable { cause }) = &report.outcome else {
            panic!("{report:?}");
        };
        assert!(cause.len() > 5, "{report}");
    }
}

/// Locks and unlocks once.
async fn assert_works(locker: &Locker) {
    locker.acquire("a").await.unwrap().release().await.unwrap();
}

// Members. Nothing listens at these addresses, and nothing is sent there.

#[tokio::test]
async fn invalid_node_lists_are_rejected() {
    let error = Locker::builder().nodes([""; 0]).connect().await.unwrap_err();
    assert_eq!(error, ConnectError::NoNodes);
    let error = Locker::builder().nodes(["redis://127.0.0.1:1"]).connect().await.unwrap_err();
    assert_eq!(error, ConnectError::OneNode);
    assert!(error.to_string().contains("Locker::open"), "{error}");
    for (one, again) in [
        ("redis://127.0.0.1:1", "redis://127.0.0.1:1/3"),
        ("redis://127.0.0.1:1", "redis://alice:pw@127.0.0.1:1"),
        ("redis://localhost:1", "redis://LocalHost:1"),
        ("redis://localhost:1", "valkey://localhost:1/0"),
        ("redis://localhost", "redis://localhost:6379"),
    ] {
        let error = Locker::builder()
            .nodes([one, "redis://127.0.0.1:2", again])
            .connect()
            .await
            .unwrap_err();
        let ConnectError::Duplicate { node } = &error else { panic!("{again}: {error:?}") };
        assert!(again.to_lowercase().contains(node.as_str()), "{error}");
    }
}

#[tokio::test]
async fn malformed_urls_are_refused_and_named() {
    for (url, shown) in [
        ("127.0.0.1:6379", "127.0.0.1:6379"),
        ("redis://", "redis://..."),
        // The invalid port could be a password in a URL without a host.
        ("redis://h:port", "redis://h"),
        ("redis://h/db", "redis://h"),
        ("http://h", "http://h"),
        ("h", "..."),
    ] {
        let urls = ["redis://127.0.0.1:1", url, "redis://127.0.0.1:2"];
        let error = Locker::builder().nodes(urls).connect().await.unwrap_err();
        let ConnectError::Config(ConfigError::Url { url: named, .. }) = &error else {
            panic!("{url}: {error:?}");
        };
        assert_eq!(named, shown);
        assert!(error.to_string().contains(shown), "{error}");
    }
}

#[tokio::test]
async fn configurations_of_clusters_and_sentinels_are_refused() {
    let hosts = vec![FredServer::new("127.0.0.1", 1)];
    for server in [
        ServerConfig::new_clustered(vec![("127.0.0.1", 1)]),
        ServerConfig::Sentinel { hosts, service_name: "a".to_owned() },
    ] {
        let config = Config { server, ..Config::default() };
        let builder = Locker::builder().fred_configs([config.clone(), config]);
        let error = builder.connect().await.unwrap_err();
        let is_rejected = matches!(error, ConnectError::Config(ConfigError::NotStandalone { .. }));
        assert!(is_rejected && error.to_string().contains("standalone"), "{error:?}");
    }
}

// Credentials.

#[tokio::test(flavor = "multi_thread")]
async fn valid_credentials_work_and_invalid_ones_fail_cleanly() {
    let (open, locked) = (Fleet::start(2), Server::with_args(&["--requirepass", "right"]));
    locked.command(&["ACL", "SETUSER", "alice", "on", ">s3cr@t", "~*", "&*", "+@all"]).into_text();
    let among = async |credentials: &str| {
        let url = format!("redis://{credentials}{}", locked.addr());
        let builder = builder();
        builder.nodes([open[0].url(), url, open[1].url()]).connect().await
    };
    for (credentials, reason) in
        [(":wrong@", "WRONGPASS"), ("", "NOAUTH"), ("bob:s3cr%40t@", "WRONGPASS")]
    {
        assert_unfit(&among(credentials).await.unwrap_err(), &locked.addr(), reason);
        assert_no_clients(open.iter().chain([&locked]));
    }
    for credentials in [":right@", "alice:s3cr%40t@"] {
        assert_works(&among(credentials).await.unwrap()).await;
    }
    let error = Locker::open(&format!("{}/99", open[0].url())).await.unwrap_err();
    assert_unfit(&error, &open[0].addr(), "DB index");
}

// Servers other than Redis.

/// How a non-Redis server handles a connection.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Manner {
    SpeaksHttp,
    NeverAnswers,
    ClosesAtOnce,
}

impl Manner {
    async fn serve(self, mut stream: TcpStream) -> io::Result<()> {
        let mut buffer = [0; 1024];
        match self {
            Self::ClosesAtOnce => {}
            Self::NeverAnswers => while stream.read(&mut buffer).await? > 0 {},
            Self::SpeaksHttp => {
                let _request = stream.read(&mut buffer).await?;
                let refusal = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n";
                stream.write_all(refusal).await?;
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn web_server_is_rejected_and_unresponsive_server_counts_as_down() {
    let fleet = Fleet::start(2);
    for manner in [Manner::SpeaksHttp, Manner::NeverAnswers, Manner::ClosesAtOnce] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(async move { manner.serve(stream).await.ok() });
            }
        });
        let url = format!("redis://{addr}");
        let builder = || builder().connect_timeout(CONNECT);
        let called = Instant::now();
        let among = builder().nodes([fleet[0].url(), url.clone(), fleet[1].url()]).connect().await;
        let alone = builder().urls(&url).connect().await.unwrap_err();
        assert!(called.elapsed() < LIMIT, "{:?}", called.elapsed());
        if manner == Manner::SpeaksHttp {
            assert_unfit(&among.unwrap_err(), &addr, "not a Redis or Valkey server");
            assert_unfit(&alone, &addr, "not a Redis or Valkey server");
            assert_no_clients(&fleet);
        } else {
            assert_works(&among.unwrap()).await;
            let ConnectError::NoQuorum { nodes, .. } = &alone else {
                panic!("{manner:?}: {alone}")
            };
            assert_unreachable(nodes, &[addr]);
        }
    }
}

/// Accepts `AUTH` and closes the connection at any other command, as twemproxy does for `HELLO` and `INFO`.
async fn serve_like_twemproxy(mut stream: TcpStream) -> io::Result<()> {
    let mut buffer = [0; 1024];
    loop {
        let count = stream.read(&mut buffer).await?;
        if !String::from_utf8_lossy(&buffer[..count]).contains("AUTH") {
            return Ok(());
        }
        stream.write_all(b"+OK\r\n").await?;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn connection_closed_during_the_handshake_suggests_an_unsupported_proxy() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            serve_like_twemproxy(stream).await.ok();
        }
    });
    for url in [format!("redis://{addr}"), format!("redis://:secret@{addr}")] {
        let builder = || builder().connect_timeout(CONNECT).urls(&url);
        let error = builder().connect().await.unwrap_err().to_string();
        assert!(error.contains("unsupported proxy"), "{error}");
        let locker = builder().connect_lazy().unwrap();
        let problems = locker.diagnose().await.remove(0).problems.concat();
        assert!(
            problems.contains("unsupported proxy") && !problems.contains("credentials"),
            "{problems}"
        );
    }
}

// Nodes that are down.

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_majority_that_is_down_or_frozen_fails_by_the_deadline_and_is_named() {
    for (is_frozen, why) in [(false, "refused"), (true, "timed out")] {
        let fleet = Fleet::start(3);
        let fail = if is_frozen { Server::freeze } else { Server::kill };
        fleet.iter().skip(1).for_each(fail);
        let called = Instant::now();
        let builder = Locker::builder().new_fleet().nodes(fleet.urls()).connect_timeout(CONNECT);
        let error = builder.connect().await.unwrap_err();
        let took = called.elapsed();
        assert!(took >= CONNECT && took < LIMIT, "{took:?}");
        assert_no_clients([&fleet[0]]);
        let ConnectError::NoQuorum { connected, quorum, waited, nodes } = &error else {
            panic!("{error:?}");
        };
        assert_eq!((*connected, *quorum, *waited), (1, 2, CONNECT));
        let down: Vec<String> = fleet.iter().skip(1).map(Server::addr).collect();
        assert_unreachable(nodes, &down);
        let text = error.to_string();
        assert!(down.iter().all(|addr| text.contains(addr)), "{text}");
        assert!(text.to_lowercase().contains(why), "{text}");
    }
}

// Runtimes and cancellation.

#[test]
fn outside_a_runtime_there_is_an_error_and_no_panic() {
    let connect =
        pin!(Locker::builder().nodes(["redis://127.0.0.1:1", "redis://127.0.0.1:2"]).connect());
    let polled = connect.poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(Err(error)) = polled else { panic!("{polled:?}") };
    assert_eq!(error, ConnectError::NoRuntime);
    assert!(error.to_string().contains("tokio runtime"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_connect_leaves_no_connection() {
    let fleet = Fleet::start(3);
    fleet[1].freeze();
    fleet[2].freeze();
    {
        let mut connect = pin!(Locker::builder().nodes(fleet.urls()).connect());
        let is_half_done = async {
            while fleet[0].clients() == 0 {
                assert!(timeout(Duration::from_millis(10), connect.as_mut()).await.is_err());
            }
        };
        timeout(LIMIT, is_half_done).await.expect("a first connection");
    }
    fleet[1].thaw();
    fleet[2].thaw();
    assert_no_clients(&fleet);
    let accepted: Vec<u64> = fleet.iter().map(Server::total_connections).collect();
    // The cancellation may precede the first attempt on a frozen server.
    assert_matches!(accepted[..], [1, 0 | 1, 0 | 1], "further connection attempts: {accepted:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn inspection_that_outlasts_the_node_timeout_does_not_fail_the_first_lock() {
    let server = Server::start();
    let proxy = crate::support::Proxy::start(server.port());
    proxy.delay(Duration::from_millis(100));
    let builder = Locker::builder().new_fleet().node_timeout(Duration::from_secs(1));
    let builder = builder.connect_timeout(Duration::from_secs(30)).urls(&proxy.url());
    let locker = builder.connect().await.unwrap();
    assert!(locker.is_ready(), "{locker:?}");
    drop(locker.try_acquire("r").await.unwrap());
}
