//! An address that the client has discovered is reassigned to a server of another deployment.
//!
//! Seed addresses are trusted, so these tests never reassign one.

use std::thread::{self};

use quorumlock::{LockGuard, Locker};

use crate::{
    failover::client::{
        PAST_TTL, acquire, assert_exclusive, assert_held, assert_unavailable, connect, throughout,
    },
    support::{
        Reply, Server,
        deployment::{Cluster, Deployment, Sentinels},
        process::free_port,
    },
};

/// A client that holds a lock, and another that competes for it.
struct Clients {
    url: String,
    holder: Locker,
    rival: Locker,
    held: LockGuard,
}

impl Clients {
    async fn connect(url: String) -> Self {
        let holder = connect(&url).await;
        let rival = connect(&url).await;
        let held = acquire(&holder, "held").await;
        drop(acquire(&rival, "first").await);
        Self { url, holder, rival, held }
    }

    async fn assert_exclusive(&self) {
        throughout(PAST_TTL, async || assert_exclusive(&self.rival, &self.held).await).await;
    }

    async fn assert_unavailable(&self) {
        assert_unavailable(&self.url, &[&self.holder, &self.rival]).await;
        assert!(self.held.remaining().is_zero(), "a foreign server confirmed a renewal");
    }

    async fn assert_locking_on(&self, master: &Server) {
        for (client, name) in [(&self.holder, "by-holder"), (&self.rival, "by-rival")] {
            let _guard = acquire(client, name).await;
            assert!(
                master.keys().iter().any(|key| key.ends_with(name)),
                "{name} is on another server"
            );
        }
    }
}

fn start_two<D: Deployment + 'static>(start: fn() -> D) -> [D; 2] {
    let second = thread::spawn(start);
    [start(), second.join().unwrap()]
}

fn two_sentinel_deployments() -> [Sentinels; 2] {
    let [ours, foreign] = start_two(Sentinels::manual);
    // Otherwise hello messages sent to a reused address would merge the two deployments.
    for sentinel in foreign.sentinels() {
        sentinel.ok(&["ACL", "SETUSER", "default", "-publish"]);
        sentinel.ok(&["SENTINEL", "FLUSHCONFIG"]);
    }
    [ours, foreign]
}

#[track_caller]
fn assert_untouched(foreign: &Server) {
    assert_eq!(foreign.command(&["KEYS", "*"]), Reply::Array(Vec::new()));
    for command in ["set", "del", "pexpire", "incr", "zadd", "client|kill"] {
        assert_eq!(foreign.calls(command), 0, "the foreign server ran {command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_foreign_sentinel_at_a_moved_sentinels_address_is_ignored() {
    let [ours, foreign] = two_sentinel_deployments();
    let clients = Clients::connect(ours.url_of(0)).await;
    // The client may only be connected to a majority, so both non-seed sentinels move in turn.
    for index in [1, 2] {
        let port = ours.sentinels()[index].port();
        ours.relocate_sentinel(index);
        foreign.sentinels()[index].restart_on(port);
        ours.settle();
        clients.assert_exclusive().await;
    }
    assert_untouched(foreign.master_server());
    assert_held(&clients.held);
    clients.assert_locking_on(ours.master_server()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn foreign_sentinels_are_ignored_when_no_others_reply() {
    let [ours, foreign] = two_sentinel_deployments();
    let clients = Clients::connect(ours.url_of(0)).await;
    ours.sentinels().iter().for_each(Server::kill);
    for index in [1, 2] {
        foreign.sentinels()[index].restart_on(ours.sentinels()[index].port());
    }
    clients.assert_unavailable().await;
    assert_untouched(foreign.master_server());

    ours.sentinels()[0].restart();
    ours.relocate_sentinel(1);
    ours.relocate_sentinel(2);
    clients.assert_locking_on(ours.master_server()).await;
    foreign.servers().iter().for_each(assert_untouched);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_foreign_cluster_node_at_a_moved_nodes_address_is_ignored() {
    let [ours, foreign] = start_two(|| Cluster::manual(3));
    let clients = Clients::connect(ours.url_of(0)).await;
    let port = ours.servers()[1].port();
    ours.relocate(1);
    foreign.servers()[1].restart_on(port);
    clients.assert_exclusive().await;
    assert_held(&clients.held);
    clients.assert_locking_on(&ours.servers()[0]).await;
    foreign.servers().iter().for_each(assert_untouched);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn foreign_cluster_nodes_are_ignored_when_no_others_reply() {
    let [ours, foreign] = start_two(|| Cluster::manual(3));
    let clients = Clients::connect(ours.url_of(0)).await;
    ours.servers().iter().for_each(Server::kill);
    for index in [1, 2] {
        foreign.servers()[index].restart_on(ours.servers()[index].port());
    }
    foreign.settle();
    clients.assert_unavailable().await;
    foreign.servers().iter().for_each(assert_untouched);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_server_at_the_dead_sentinel_masters_address_is_not_written_to() {
    let user: &[&str] = &["locks", "on", ">s3cret", "~*", "&*", "+@all"];
    let ours = Sentinels::manual();
    for server in ours.servers() {
        server.ok(&[&["ACL", "SETUSER"], user].concat());
    }
    // Only the client can log in. Sentinels would adopt the server if they could read its run ID.
    let foreign = Server::with_args(&[&["--requirepass", "other", "--user"], user].concat());
    let clients = Clients::connect(ours.url().replace("://", "://locks:s3cret@")).await;
    ours.servers()[0].kill();
    // Until a sentinel notices the failure, it confirms any server at the master's address.
    ours.wait_until_master_is_missed();
    foreign.restart_on(ours.servers()[0].port());
    clients.assert_unavailable().await;
    assert_untouched(&foreign);

    ours.switch_by_hand();
    drop(acquire(&clients.holder, "after-failover").await);
    clients.assert_locking_on(ours.master_server()).await;
    assert_untouched(&foreign);
}

async fn reuse_cluster_master_address(foreign: &Server) {
    let ours = Cluster::manual(3);
    let clients = Clients::connect(ours.url_of(1)).await;
    ours.servers()[0].kill();
    foreign.restart_on(ours.servers()[0].port());
    clients.assert_unavailable().await;
    assert_untouched(foreign);

    ours.servers()[3].ok(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    clients.assert_locking_on(&ours.servers()[3]).await;
    assert_untouched(foreign);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_standalone_server_at_the_dead_cluster_masters_address_is_not_written_to() {
    reuse_cluster_master_address(&Server::start()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_foreign_cluster_at_the_dead_cluster_masters_address_is_not_written_to() {
    // Redis 6 lacks `cluster-port`.
    if !Server::start().is_at_least(7) {
        return;
    }
    // With a different bus port, our nodes cannot detect the new ID and keep listing the address.
    let node = Cluster::node(&["--cluster-port", &free_port().to_string()]);
    let foreign = Cluster::form(vec![node], 1);
    reuse_cluster_master_address(&foreign.servers()[0]).await;
}
