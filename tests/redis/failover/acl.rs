//! The ACL lines in `docs/backends/sentinel-cluster.md` grant every permission that the client uses.

use std::assert_matches;

use quorumlock::{NodeState, Once};
use tokio::time::timeout;

use crate::{
    failover::client::{LIMIT, TTL, acquire, connect},
    support::{
        Reply, Server,
        deployment::{Cluster, Deployment, Sentinels, wait_for},
    },
};

fn create_documented_user(servers: &[Server], user: &str) {
    let docs = include_str!("../../../docs/backends/sentinel-cluster.md");
    let prefix = format!("ACL SETUSER {user} ");
    let line =
        docs.lines().find(|line| line.starts_with(&prefix)).expect("the ACL line in the docs");
    for server in servers {
        server.ok(&line.split_whitespace().collect::<Vec<_>>());
    }
}

/// Runs each kind of operation, and checks that `servers` authenticated `user` and denied nothing.
async fn assert_permitted(url: &str, master: &Server, servers: &[Server], user: &str) {
    let client = connect(url).await;
    let rival = connect(url).await;
    let mut held = acquire(&client, "held").await;
    held.extend(TTL).await.unwrap();
    let waiter =
        tokio::spawn(async move { acquire(&rival, "held").await.release().await.unwrap() });
    wait_for("a queued waiter", || master.keys().iter().any(|key| key.ends_with("wait:held")));
    held.release().await.unwrap();
    waiter.await.unwrap();

    timeout(LIMIT, client.acquire_fenced("fenced"))
        .await
        .unwrap()
        .unwrap()
        .release()
        .await
        .unwrap();
    let once = async || client.once("job", LIMIT, async |_| Ok::<(), ()>(())).await.unwrap();
    assert_matches!(once().await, Once::Ran(()));
    assert_matches!(once().await, Once::AlreadyRan);

    // Scripts are reloaded, and requests on the old connection are cancelled, with other commands.
    master.ok(&["SCRIPT", "FLUSH"]);
    for server in servers {
        server.command(&["CLIENT", "KILL", "USER", user]).into_int();
    }
    acquire(&client, "reconnected").await.release().await.unwrap();

    let is_connected = |server: &&Server| {
        server.command(&["CLIENT", "LIST"]).into_text().unwrap().contains(&format!(" user={user} "))
    };
    assert!(servers.iter().filter(is_connected).count() >= 2, "discovery did not log in as {user}");
    for server in servers {
        assert_eq!(server.command(&["ACL", "LOG"]), Reply::Array(Vec::new()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_documented_cluster_user_is_denied_nothing() {
    let cluster = Cluster::manual(3);
    create_documented_user(cluster.servers(), "cluster-locks");
    let url = cluster.url().replace("://", "://cluster-locks:s3cret@");
    assert_permitted(&url, cluster.master_server(), cluster.servers(), "cluster-locks").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_documented_user_of_a_sharded_cluster_is_denied_only_other_counts() {
    let cluster = Cluster::manual(3);
    create_documented_user(cluster.servers(), "cluster-locks");
    create_documented_user(cluster.servers(), "cluster-locks ~{*}{quorumlock:}*/9:*");
    let url = cluster.url().replace("://", "://cluster-locks:s3cret@");
    let client = connect(&format!("{url}&shards=9")).await;
    for number in 0..50 {
        acquire(&client, &format!("orders:{number}")).await.release().await.unwrap();
    }
    assert!(client.nodes().iter().all(|node| node.state == NodeState::Voting), "{client:?}");
    client.shutdown().await;

    for server in &cluster.servers()[..3] {
        assert_eq!(server.command(&["ACL", "LOG"]), Reply::Array(Vec::new()));
        server.ok(&["FLUSHALL"]);
    }
    let logs = crate::logs::Logs::default();
    let _capture = logs.capture_warnings();
    let other = connect(&format!("{url}&shards=3")).await;
    assert!(logs.messages().concat().contains("connected without this shard"));
    wait_for("the refusal of the other count", || {
        other.nodes()[1..].iter().all(|node| matches!(node.state, NodeState::Refused { .. }))
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_sentinel_user_is_denied_nothing() {
    let deployment = Sentinels::manual();
    create_documented_user(deployment.sentinels(), "discovery");
    let url =
        format!("{}&sentinelUsername=discovery&sentinelPassword=s3cret", deployment.url_of(0));
    assert_permitted(&url, deployment.master_server(), deployment.sentinels(), "discovery").await;
}
