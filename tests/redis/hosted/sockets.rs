//! Unix sockets and IPv6 addresses.

use tempfile::TempDir;

use crate::{
    hosted::common::{assert_locks_work, builder, connect_error, set_user, single},
    support::{Server, checks::all_vote, eventually, timing::LIMIT},
};

struct UnixServer {
    server: Server,
    path: String,
    _directory: TempDir,
}

impl UnixServer {
    fn start(args: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        // Unlike host names, paths are case-sensitive.
        let path = directory.path().join("Redis.sock").display().to_string();
        let server = Server::with_args(&[&["--unixsocket", &path], args].concat());
        Self { server, path, _directory: directory }
    }

    fn url(&self) -> String {
        format!("redis+unix://{}", self.path)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_socket_url_selects_a_database() {
    let node = UnixServer::start(&[]);
    assert_locks_work(single(format!("{}?db=2", node.url()))).await;
    let databases: Vec<String> = node.server.info("keyspace").into_keys().collect();
    assert_eq!(databases, ["db2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_socket_url_carries_credentials() {
    let node = UnixServer::start(&["--requirepass", "admin"]);
    set_user(&node.server, "app", "p@ss /word");
    assert_locks_work(single(format!("redis+unix://app:p%40ss%20%2Fword@{}", node.path))).await;
    let redis_rs = format!("unix://{}?user=app&pass=p%40ss+%2Fword&protocol=resp3", node.path);
    assert_locks_work(builder().urls(&redis_rs)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unix_sockets_form_a_quorum() {
    let nodes = [(); 3].map(|()| UnixServer::start(&[]));
    let client = assert_locks_work(builder().nodes(nodes.iter().map(UnixServer::url))).await;
    eventually("all nodes to vote", LIMIT, || all_vote(&client));
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_unix_socket_is_named_in_the_error() {
    let node = UnixServer::start(&[]);
    node.server.kill();
    let error = connect_error(single(node.url())).await.to_string();
    assert!(error.contains(&node.path), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_over_ipv6() {
    if !crate::support::summary::has_ipv6() {
        return;
    }
    let server = Server::with_args(&["--bind", "127.0.0.1", "::1"]);
    assert_locks_work(single(format!("redis://[::1]:{}", server.port()))).await;
}
