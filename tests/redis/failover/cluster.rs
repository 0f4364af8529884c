//! Partial outages of a three-shard Cluster, and failovers of a single-shard Cluster.

use crate::{
    failover::{
        client::{
            PAST_TTL, acquire, assert_exclusive, assert_held, assert_unavailable,
            assert_uninterrupted, connect, throughout,
        },
        load::Load,
    },
    support::{
        Proxy, Server,
        deployment::{Cluster, Deployment, is_master, wait_for},
        process::bus_port,
    },
};

const MARKER: &str = "{quorumlock:}marker";

// Server indexes in `Cluster::manual(3)`.
const MASTER: usize = 0;
const UNRELATED: usize = 2;
const REPLICA: usize = 3;

async fn lock_during_unrelated_outage(fail: fn(&Server)) {
    let cluster = Cluster::manual(3);
    let client = connect(&cluster.url()).await;
    let held = acquire(&client, "held").await;
    fail(&cluster.servers()[UNRELATED]);
    assert_uninterrupted(&client, &held).await;

    let new_client = connect(&cluster.url()).await;
    acquire(&new_client, "new").await.release().await.unwrap();
    assert_exclusive(&new_client, &held).await;
    assert_held(&held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn running_and_new_clients_lock_while_an_unrelated_master_is_dead() {
    lock_during_unrelated_outage(Server::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn running_and_new_clients_lock_while_an_unrelated_master_is_frozen() {
    lock_during_unrelated_outage(Server::freeze).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn locking_stops_while_an_unrelated_master_and_the_replica_are_unreachable() {
    let cluster = Cluster::manual(3);
    let url = cluster.url_of(MASTER);
    let client = connect(&url).await;
    let held = acquire(&client, "held").await;
    cluster.servers()[UNRELATED].kill();
    cluster.servers()[REPLICA].freeze();
    assert_unavailable(&url, &[&client]).await;
    assert!(held.remaining().is_zero(), "a renewal was confirmed without a quorum");

    cluster.servers()[REPLICA].thaw();
    acquire(&client, "after").await.release().await.unwrap();
}

/// A Cluster with a replicated marker and no running client.
async fn cluster_with_marker() -> Cluster {
    let cluster = Cluster::manual(3);
    let client = connect(&cluster.url()).await;
    acquire(&client, "first").await.release().await.unwrap();
    client.shutdown().await;
    assert!(cluster.servers()[MASTER].exists(MARKER));
    cluster
}

async fn assert_adoption_needs_all_masters(cluster: &Cluster, master: &Server) {
    let marker = master.get(MARKER);
    cluster.servers()[UNRELATED].kill();
    assert_unavailable(&cluster.url(), &[]).await;
    assert_eq!(master.get(MARKER), marker);

    cluster.servers()[UNRELATED].restart();
    let client = connect(&cluster.url()).await;
    acquire(&client, "after").await.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_without_a_marker_is_not_adopted_during_an_outage() {
    let cluster = cluster_with_marker().await;
    cluster.servers()[MASTER].del(MARKER);
    assert_adoption_needs_all_masters(&cluster, &cluster.servers()[MASTER]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_master_with_a_replicated_marker_is_not_adopted_during_an_outage() {
    let cluster = cluster_with_marker().await;
    let marker = cluster.servers()[MASTER].get(MARKER);
    cluster.switch_by_hand();
    wait_for("the promotion", || cluster.master() == Some(REPLICA));
    cluster.settle();
    assert_eq!(cluster.servers()[REPLICA].get(MARKER), marker);
    assert_adoption_needs_all_masters(&cluster, &cluster.servers()[REPLICA]).await;
}

async fn find_promoted_replica(fail: fn(&Server)) {
    let cluster = Cluster::manual(1);
    let client = connect(&cluster.url_of(0)).await;
    acquire(&client, "before").await.release().await.unwrap();
    fail(&cluster.servers()[0]);
    cluster.servers()[1].ok(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let _guard = acquire(&client, "after").await;
    assert!(cluster.servers()[1].exists("{quorumlock:}lock:after"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_single_shards_promoted_replica_is_found_when_the_only_seed_is_dead() {
    find_promoted_replica(Server::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_single_shards_promoted_replica_is_found_when_the_only_seed_is_frozen() {
    find_promoted_replica(Server::freeze).await;
}

/// Routes the node's incoming Cluster bus traffic through a proxy.
fn proxy_bus(node: &Server, peer: &Server) -> Proxy {
    let proxy = Proxy::start(bus_port(node.port()));
    node.ok(&["CONFIG", "SET", "cluster-announce-bus-port", &proxy.port().to_string()]);
    let address = format!(":{}@{}", node.port(), proxy.port());
    wait_for("the peer to use the proxy", || {
        peer.command(&["CLUSTER", "NODES"]).into_text().unwrap().contains(&address)
    });
    proxy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_single_shard_with_two_reachable_masters_never_has_two_holders() {
    let cluster = Cluster::manual(1);
    let [old, new]: &[Server; 2] = cluster.servers().try_into().unwrap();
    let bus = [proxy_bus(old, new), proxy_bus(new, old)];
    let holder = connect(&cluster.url_of(0)).await;
    let held = acquire(&holder, "held").await;
    let mut load = Load::start(vec![holder, connect(&cluster.url_of(1)).await]).await;

    for proxy in &bus {
        proxy.cut();
    }
    new.ok(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let rivals = [connect(&cluster.url_of(0)).await, connect(&cluster.url_of(1)).await];
    throughout(2 * PAST_TTL, async || {
        for rival in &rivals {
            assert_exclusive(rival, &held).await;
        }
        if let Ok(guard) = rivals[1].try_acquire("new").await {
            assert_exclusive(&rivals[0], &guard).await;
        }
        load.check();
    })
    .await;
    assert!(is_master(old) && is_master(new), "the bus was not partitioned");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn diagnosis_warns_of_a_slow_failover() {
    let node = Cluster::node(&[]);
    let cluster = Cluster::form(vec![node], 1);
    let locker = quorumlock::Locker::builder().urls(&cluster.url_of(0)).connect_lazy().unwrap();
    for (timeout, warns) in [("15000", true), ("2000", false)] {
        cluster.servers()[0].ok(&["CONFIG", "SET", "cluster-node-timeout", timeout]);
        let warnings = locker.diagnose().await.remove(0).warnings.concat();
        assert_eq!(warnings.contains("cluster-node-timeout is"), warns, "{warnings}");
    }
}
