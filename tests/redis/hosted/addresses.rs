//! Host names whose addresses drop packets or fail differently, and Cluster nodes with two addresses.
//!
//! The client runs in a child process with `resolver_shim.c`.

use std::{
    env,
    io::ErrorKind,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use quorumlock::Locker;
use tokio::{io::copy_bidirectional, net::TcpSocket};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    hosted::common::{TTL, form_cluster, lock_and_release},
    support::{
        Proxy, Server, Twin,
        deployment::{Cluster, Deployment},
        eventually,
        timing::LIMIT,
        twin::say,
        wall_clock::build,
    },
};

const URL: &str = "QUORUMLOCK_TEST_URL";
const CA: &str = "QUORUMLOCK_TEST_CA";
pub(crate) const DEAD: &str = "127.0.0.2";

/// Returns sockets that make an address drop packets: a listener and the connections that fill its
/// backlog.
pub(crate) fn drop_packets(ip: &str, port: u16) -> (tokio::net::TcpListener, Vec<TcpStream>) {
    let address = SocketAddr::new(ip.parse().unwrap(), port);
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.unwrap();
    socket.bind(address).unwrap();
    let (listener, mut backlog) = (socket.listen(0).unwrap(), Vec::new());
    loop {
        match TcpStream::connect_timeout(&address, Duration::from_millis(200)) {
            Ok(stream) => backlog.push(stream),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::TimedOut);
                return (listener, backlog);
            }
        }
    }
}

/// A port that leads to a server on the first address of a name, and refuses connections on the second.
struct FirstAddressOnly {
    port: u16,
    _refusing: TcpSocket,
    _forwarding: AbortOnDropHandle<()>,
}

impl FirstAddressOnly {
    const IP: &str = "127.0.0.3";

    /// Needs a multi-threaded runtime, because [`outcome`] blocks.
    async fn start(server_port: u16) -> Self {
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let port = refusing.local_addr().unwrap().port();

        let listener = tokio::net::TcpListener::bind((Self::IP, port)).await.unwrap();
        let forwarding = tokio::spawn(async move {
            loop {
                let (mut client, _) = listener.accept().await.unwrap();
                let server = tokio::net::TcpStream::connect(("127.0.0.1", server_port));
                let mut server = server.await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        });
        Self { port, _refusing: refusing, _forwarding: AbortOnDropHandle::new(forwarding) }
    }

    /// Returns the client's outcome for a URL in which `ADDRESS` stands for the name and the port.
    fn outcome(&self, url: &str) -> String {
        outcome(&url.replace("ADDRESS", &format!("locks.test:{}", self.port)), Self::IP, "")
    }
}

#[tokio::test]
async fn client_process() {
    let Ok(url) = env::var(URL) else { return };
    let mut builder = Locker::builder().urls(&url).new_fleet().ttl(TTL).connect_timeout(LIMIT / 2);
    if url.starts_with("redis") {
        builder = builder.node_timeout(TTL / 2);
    }
    #[cfg(feature = "rustls")]
    if let Some(ca) = env::var(CA).ok().filter(|ca| !ca.is_empty()) {
        builder = builder.tls(quorumlock::TlsOptions::new().ca_pem(ca));
    }
    match builder.connect().await {
        Ok(client) => {
            lock_and_release(&client).await;
            say("locked");
        }
        Err(error) => say(&error.to_string()),
    }
}

/// Returns `locked` or the client's error, when names resolve to `first` and then 127.0.0.1.
pub(crate) fn outcome(url: &str, first: &str, ca: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let shim =
        build("tests/redis/hosted/resolver_shim.c", directory.path()).expect("a C compiler, `cc`");
    let preload = ("LD_PRELOAD", shim.to_str().unwrap());
    let variables = [(URL, url), (CA, ca), ("QUORUMLOCK_FIRST_ADDRESS", first), preload];
    Twin::start_with("hosted::addresses::client_process", &variables)
        .says("", LIMIT.saturating_mul(2))
}

#[tokio::test]
async fn second_address_is_used_if_the_first_refuses_or_drops_packets() {
    let server = Server::with_args(&["--requirepass", "right"]);
    let url = format!("redis://:right@locks.test:{}", server.port());
    assert_eq!(outcome(&url, DEAD, ""), "locked");
    let _dead = drop_packets(DEAD, server.port());
    assert_eq!(outcome(&url, DEAD, ""), "locked");
    for (login, expected) in [(":wrong@", "WRONGPASS"), ("", "NOAUTH")] {
        let error = outcome(&url.replace(":right@", login), DEAD, "");
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn localhost_works_with_ipv6_first() {
    if !crate::support::summary::has_ipv6() {
        return;
    }
    let server = Server::start();
    let url = format!("redis://localhost:{}", server.port());
    assert_eq!(outcome(&url, "::1", ""), "locked");
    let _dead = drop_packets("::1", server.port());
    assert_eq!(outcome(&url, "::1", ""), "locked");
}

#[tokio::test]
async fn sentinel_is_reached_at_its_second_address() {
    let master = Server::with_args(&["--requirepass", "pw"]);
    let sentinel = Server::sentinel(&format!(
        "requirepass pw\nsentinel monitor m 127.0.0.1 {} 1\nsentinel auth-pass m pw\n",
        master.port()
    ));
    let _dead = drop_packets(DEAD, sentinel.port());
    let url = format!("redis-sentinel://:pw@locks.test:{}?sentinelServiceName=m", sentinel.port());
    assert_eq!(outcome(&url, DEAD, ""), "locked");
}

#[tokio::test]
#[ignore = "slow"]
async fn cluster_is_reached_by_host_name_if_its_ip_addresses_drop_packets() {
    if !Server::start().is_at_least(7) {
        return;
    }
    // Each node listens on the announced IP address, which the cluster bus needs, but announces a
    // port that leads to it only on 127.0.0.1.
    let node = |_| {
        Cluster::node(&[
            "--bind",
            "127.0.0.1",
            DEAD,
            "--cluster-announce-ip",
            DEAD,
            "--cluster-announce-hostname",
            "locks.test",
            "--cluster-preferred-endpoint-type",
            "hostname",
        ])
    };
    let cluster = Cluster::form((0..3).map(node).collect(), 3);
    let mut proxies = Vec::new();
    for server in cluster.servers() {
        let proxy = Proxy::start(server.port());
        server.ok(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]);
        proxies.push((drop_packets(DEAD, proxy.port()), proxy));
    }
    for server in cluster.servers() {
        eventually("the announced ports", LIMIT, || {
            let nodes = server.command(&["CLUSTER", "NODES"]).into_text().unwrap();
            proxies.iter().all(|(_, proxy)| nodes.contains(&format!("{DEAD}:{}@", proxy.port())))
        });
    }
    assert_eq!(outcome(&cluster.url_of(1), DEAD, ""), "locked");
}

#[tokio::test]
async fn cluster_is_reached_by_ip_address_if_its_host_names_do_not_resolve() {
    let server = Cluster::node(&[]);
    if !server.is_at_least(7) {
        return;
    }
    server.ok(&["CONFIG", "SET", "cluster-announce-hostname", "missing.test"]);
    form_cluster(&server);
    let url = format!("redis-cluster://locks.test:{}", server.port());
    assert_eq!(outcome(&url, DEAD, ""), "locked");
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn etcd_is_reached_at_its_second_address() {
    let etcd = crate::support::etcd::Etcds::start(1);
    let _dead = drop_packets(DEAD, etcd.port(0));
    assert_eq!(outcome(&format!("etcd://locks.test:{}", etcd.port(0)), DEAD, ""), "locked");
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn postgres_is_reached_at_its_second_address() {
    let server = crate::support::postgres::Postgres::start();
    let _dead = drop_packets(DEAD, server.port());
    assert_eq!(outcome(&server.tcp_url().replace("127.0.0.1", "locks.test"), DEAD, ""), "locked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn redis_reports_a_wrong_setting_instead_of_a_refused_connection() {
    let server = Server::start();
    let name = FirstAddressOnly::start(server.port()).await;
    let error = name.outcome("redis://ADDRESS/99");
    assert!(error.contains("DB index is out of range"), "{error}");
    assert_eq!(name.outcome("redis://ADDRESS/9"), "locked");
}

#[tokio::test]
async fn redis_reports_a_wrong_setting_although_an_address_drops_packets() {
    let server = Server::start();
    let _dead = drop_packets(DEAD, server.port());
    let error = outcome(&format!("redis://locks.test:{}/99", server.port()), DEAD, "");
    assert!(error.contains("DB index is out of range"), "{error}");
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn postgres_reports_a_wrong_setting_instead_of_a_refused_connection() {
    let server = crate::support::postgres::Postgres::start();
    let name = FirstAddressOnly::start(server.port()).await;
    for hosts in ["ADDRESS", "ADDRESS,ADDRESS"] {
        let error = name.outcome(&format!("postgres://stranger@{hosts}/postgres"));
        assert!(error.contains("\"stranger\" does not exist"), "{error}");
    }
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn postgres_reports_a_wrong_setting_although_a_host_drops_packets() {
    let server = crate::support::postgres::Postgres::start();
    let port = server.port();
    let _dead = drop_packets(DEAD, port);
    let url = format!("postgres://stranger@{DEAD}:{port},127.0.0.1:{port}/postgres");

    // A busy server may miss the timeout too.
    let builder = || Locker::builder().urls(&url).connect_timeout(Duration::from_millis(1_500));
    crate::support::timing::assert_meets_deadline(async || {
        let error = builder().connect().await.unwrap_err().to_string();
        if error.contains("\"stranger\" does not exist") { Ok(()) } else { Err(error) }
    })
    .await;
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn mysql_reports_a_wrong_setting_instead_of_a_refused_connection() {
    let server = crate::support::mysql::MySql::start();
    let name = FirstAddressOnly::start(server.port()).await;
    let error = name.outcome("mysql://root@ADDRESS/missing?ssl-mode=DISABLED");
    assert!(error.contains("Unknown database"), "{error}");
}
