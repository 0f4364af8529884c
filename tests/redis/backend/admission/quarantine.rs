//! Admission and quarantine: a node that may have lost locks must not vote.

use std::time::Duration;

use quorumlock::{
    AcquireError, Answer, ConnectError, LockGuard, LockOptions, Locker, LockerBuilder, NodeFailure,
    NodeOutcome, NodeState,
};
use tokio::time::{Instant, sleep};

use crate::support::{
    Fleet, Reply, Server,
    checks::{all_vote, indices, key, node},
    client::{connect_with, start_fleet},
    eventually,
    quarantine::connect_despite_quarantine,
    timing::LIMIT,
};

/// The maximum TTL in most tests, which determines the quarantine.
const MAX_TTL: Duration = Duration::from_secs(2);
/// The quarantine, including the drift allowance.
const WAIT: Duration = Duration::from_millis(2_022);
/// A maximum TTL so long that a node voting within [`LIMIT`] must have skipped quarantine.
const LONG: Duration = Duration::from_mins(1);
const KEEPS_ALL: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

fn builder(max_ttl: Duration) -> LockerBuilder {
    Locker::builder().ttl(MAX_TTL).max_ttl(max_ttl).node_timeout(MAX_TTL / 2)
}

fn new_fleet(max_ttl: Duration) -> LockerBuilder {
    builder(max_ttl).new_fleet()
}

fn is_quarantined(locker: &Locker, index: usize) -> bool {
    matches!(node(locker, index).state, NodeState::Quarantined { .. })
}

fn votes(locker: &Locker, index: usize) -> bool {
    node(locker, index).state == NodeState::Voting
}

fn is_not_admitted(outcome: &NodeOutcome) -> bool {
    matches!(outcome, NodeOutcome::Failed(NodeFailure::NotAdmitted { .. }))
}

fn is_granted(outcome: &NodeOutcome) -> bool {
    matches!(outcome, NodeOutcome::Answered(Answer::Done))
}

/// Returns the indices of the nodes that were skipped as not admitted.
#[track_caller]
fn not_admitted(error: &AcquireError) -> Vec<usize> {
    indices(&error.attempt().expect("an attempt").nodes, is_not_admitted)
}

async fn works(locker: &Locker) {
    locker.try_acquire("works").await.unwrap().release().await.unwrap();
}

fn is_ours_on(server: &Server, guard: &LockGuard) -> bool {
    let whose = server.get(&key(guard.resource()));
    whose.is_some_and(|whose| whose.starts_with(&guard.owner_id().to_string()))
}

/// Locks the resource on one node for another owner.
#[track_caller]
fn occupy(server: &Server, resource: &str) {
    server.set_raw(&key(resource), "someone else", Some(LONG));
}

#[track_caller]
fn ok(reply: &Reply) {
    assert_eq!(*reply, Reply::Text("OK".to_owned()));
}

// Exclusion.

/// A holds the lock on n0, n1 and n2. n2 restarts empty, and B retries until it acquires. Returns
/// whether A still held the lock then, and which nodes were not admitted meanwhile.
async fn textbook(builder: impl Fn() -> LockerBuilder) -> (bool, Vec<usize>) {
    let fleet = Fleet::start(5);
    let (a, b) = (connect_with(&fleet, builder()).await, connect_with(&fleet, builder()).await);
    for index in [3, 4] {
        occupy(&fleet[index], "r");
    }
    let options = LockOptions::new().wait_timeout(Duration::ZERO).without_renewal();
    let held = a.with_options(options).acquire("r").await.unwrap();
    assert!([0, 1, 2].iter().all(|index| is_ours_on(&fleet[*index], &held)));
    eventually("n3 and n4 to refuse", LIMIT, || {
        held.nodes().iter().all(|report| report.outcome != NodeOutcome::Pending)
    });
    for index in [3, 4] {
        fleet[index].del(&key("r"));
    }

    fleet[2].restart();
    let mut refused = Vec::new();
    loop {
        match b.try_acquire("r").await {
            Ok(_granted) => return (!held.is_lost(), refused),
            Err(error) => {
                let nodes = &error.attempt().unwrap().nodes;
                if indices(nodes, is_granted) == [3, 4] && !held.is_lost() {
                    refused.extend(not_admitted(&error));
                }
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn empty_restart_does_not_cause_two_holders() {
    // The unprotected holder's first renewal would restore its keys.
    let ttl = Duration::from_secs(10);
    let protected = move || new_fleet(ttl).ttl(ttl);
    let unprotected = move || protected().without_quarantine();
    let (protected, unprotected) =
        (tokio::spawn(textbook(protected)), tokio::spawn(textbook(unprotected)));
    let ((is_twice, refused), unprotected) = (protected.await.unwrap(), unprotected.await.unwrap());
    assert!(!is_twice, "granted while it was held");
    assert!(refused.contains(&2), "it was refused because n2 had no vote: {refused:?}");
    assert!(unprotected.0, "without the protection it is granted twice");
}

// Data loss and quarantine.

/// Each case lists the client's durability option, server arguments and ACL permissions.
const NOT_TRUSTED: [(bool, &[&str], &str); 5] = [
    (false, &KEEPS_ALL, "+@all"),
    (
        true,
        &["--appendonly", "yes", "--appendfsync", "always", "--no-appendfsync-on-rewrite", "yes"],
        "+@all",
    ),
    (true, &KEEPS_ALL, "-config"),
    (true, &["--appendonly", "yes", "--appendfsync", "everysec"], "+@all"),
    (true, &[], "+@all"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn restarted_node_is_quarantined_unless_durable() {
    for (trusts, args, rights) in NOT_TRUSTED {
        let user = ["--user", "app", "on", ">pw", "~*", "&*", "+@all", rights];
        let fleet = Fleet::with_args(3, &[args, &user].concat());
        let urls = fleet.iter().map(|server| format!("redis://app:pw@{}", server.addr()));
        let builder = new_fleet(MAX_TTL).nodes(urls);
        let builder = if trusts { builder.trust_durability() } else { builder };
        let locker = builder.connect().await.unwrap();
        eventually("all nodes to vote", LIMIT, || all_vote(&locker));
        fleet[1].kill();
        let down = Instant::now();
        fleet[1].restart();
        eventually("its wait", LIMIT, || is_quarantined(&locker, 1));
        eventually("its vote", LIMIT, || votes(&locker, 1));
        assert!(down.elapsed() >= WAIT, "{trusts} {args:?} {rights}: {:?}", down.elapsed());
        works(&locker).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_client_reports_the_restart_during_quarantine() {
    let server = Server::with_args(&KEEPS_ALL);
    start_fleet(&server.url());
    server.restart();
    // The first client sees the old marker, and the second only the quarantine marker.
    for _ in 0..2 {
        let locker = connect_despite_quarantine(Locker::builder().urls(&server.url())).await;
        let error = locker.try_acquire("r").await.unwrap_err().to_string();
        assert!(error.contains("in a restart") && !error.contains("new_fleet"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn durable_node_skips_quarantine_and_keeps_its_locks() {
    let fleet = Fleet::with_args(3, &KEEPS_ALL);
    let trusting = || new_fleet(LONG).ttl(LONG).trust_durability();
    let (a, b) = (connect_with(&fleet, trusting()).await, connect_with(&fleet, trusting()).await);
    let held = a.try_acquire("r").await.unwrap();
    eventually("all nodes", LIMIT, || fleet.iter().all(|server| is_ours_on(server, &held)));
    fleet.iter().for_each(Server::restart);
    eventually("all to vote for both", LIMIT, || all_vote(&a) && all_vote(&b));
    assert!(fleet.iter().all(|server| is_ours_on(server, &held)));
    let error = b.try_acquire("r").await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    held.release().await.unwrap();
    works(&b).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn quarantined_nodes_renew_and_release_existing_keys() {
    let fleet = Fleet::with_args(3, &KEEPS_ALL);
    let ttl = Duration::from_secs(3);
    let locker = connect_with(&fleet, new_fleet(LONG).ttl(ttl)).await;
    let held = locker.try_acquire("r").await.unwrap();
    eventually("all nodes", LIMIT, || fleet.iter().all(|server| is_ours_on(server, &held)));
    for index in [0, 1] {
        fleet[index].restart();
        eventually("its wait", LIMIT, || is_quarantined(&locker, index));
    }
    let renewals = || [0, 1].map(|index| fleet[index].calls("pexpire"));
    eventually("renewals on both", LIMIT, || renewals().iter().all(|count| *count >= 3));
    assert!(!held.is_lost() && held.remaining() > ttl.div_f64(2.0), "{:?}", held.remaining());
    held.release().await.unwrap();
    eventually("no key", LIMIT, || fleet.iter().all(|server| server.keys().is_empty()));
    let error = locker.try_acquire("r").await.unwrap_err();
    assert_eq!(not_admitted(&error), [0, 1], "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn script_flush_does_not_fail_an_acquire() {
    let fleet = Fleet::start(3);
    let (a, b) =
        (connect_with(&fleet, new_fleet(LONG)).await, connect_with(&fleet, new_fleet(LONG)).await);
    let held = a.try_acquire("held").await.unwrap();
    for round in 0..10 {
        fleet.iter().for_each(|server| ok(&server.command(&["SCRIPT", "FLUSH"])));
        for locker in if round % 2 == 0 { [&a, &b] } else { [&b, &a] } {
            works(locker).await;
            locker.try_acquire_fenced("f").await.unwrap().release().await.unwrap();
        }
        let error = b.try_acquire("held").await.unwrap_err();
        assert!(error.is_contended(), "round {round}: {error}");
    }
    held.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_was_a_replica_between_two_commands_does_not_vote() {
    let stranger = Server::start();
    for is_from_member in [true, false] {
        // After a quarantine, the client would copy job records, and reconnect on `READONLY`.
        let fleet = Fleet::start(3);
        let other = if is_from_member { &fleet[1] } else { &stranger };
        let locker = connect_with(&fleet, new_fleet(MAX_TTL)).await;
        // Each connection has its own channel.
        let channels = || fleet[2].command(&["PUBSUB", "CHANNELS"]);
        let (before, port) = (channels(), other.port().to_string());
        ok(&other.command(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]));
        ok(&fleet[2].command(&["REPLICAOF", "127.0.0.1", &port]));
        let is_up = || fleet[2].info("replication").get("master_link_status").cloned();
        eventually("a copy of its data", LIMIT, || is_up().as_deref() == Some("up"));
        ok(&fleet[2].command(&["REPLICAOF", "NO", "ONE"]));
        // The periodic inspection (every 5 s) may or may not have run yet.
        let guard = locker.try_acquire("r").await.unwrap();
        eventually("its vote", LIMIT, || {
            guard.nodes().iter().all(|report| report.outcome != NodeOutcome::Pending)
        });
        assert_eq!(indices(&guard.nodes(), is_not_admitted), [2], "{}", guard.nodes());
        assert!(!fleet[2].exists(&key("r")));
        assert_eq!(channels(), before, "over the same connection");
        guard.release().await.unwrap();
        eventually("its wait", LIMIT, || is_quarantined(&locker, 2));
        eventually("its vote", LIMIT, || votes(&locker, 2));
        locker.shutdown().await;
    }
}

// Servers that cannot be nodes.

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_replica_a_node_of_a_cluster_and_one_server_under_two_names_are_refused() {
    let (fleet, replica) = (Fleet::start(2), Server::start());
    let cluster = Server::with_args(&["--cluster-enabled", "yes"]);
    ok(&replica.command(&["REPLICAOF", "127.0.0.1", &fleet[0].port().to_string()]));
    let alias = format!("redis://localhost:{}", fleet[0].port());
    let same = format!("the same server as {}", fleet[0].addr());
    for (url, expected) in [(replica.url(), "replica"), (cluster.url(), "cluster"), (alias, &same)]
    {
        let nodes = [fleet[0].url(), fleet[1].url(), url.clone()];
        let error = new_fleet(MAX_TTL).nodes(nodes).connect().await.expect_err("a refusal");
        let ConnectError::Unfit { node, reason } = error else { panic!("{error:?}") };
        assert!(url.ends_with(node.as_str()) && reason.contains(expected), "{node}: {reason}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn eviction_of_unmirrored_locks_causes_quarantine_unless_allowed() {
    let server = Server::start();
    ok(&server.command(&["ACL", "SETUSER", "default", "-hset"]));
    ok(&server.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]));
    let connect =
        async |builder: LockerBuilder| builder.urls(&server.url()).connect().await.unwrap();
    let (locker, allowed) =
        (connect(builder(MAX_TTL)).await, connect(builder(MAX_TTL).allow_eviction()).await);
    let held = locker.acquire("r").await.unwrap();
    // Exceeding the memory limit evicts every key with a TTL.
    ok(&server.command(&["CONFIG", "SET", "maxmemory", "1"]));
    eventually("the lock to be evicted", LIMIT, || server.get(&key("r")).is_none());
    ok(&server.command(&["CONFIG", "SET", "maxmemory", "0"]));
    held.lost().await;
    works(&allowed).await;

    eventually("the node to wait", LIMIT, || is_quarantined(&locker, 0));
    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains("allow_eviction()") && error.contains("noeviction"), "{error}");
    locker.acquire("r").await.unwrap().release().await.unwrap();
}

// Fleets.

#[tokio::test(flavor = "multi_thread")]
async fn fleets_with_different_prefixes_share_servers_and_nothing_else() {
    let fleet = Fleet::start(5);
    let urls = fleet.urls();
    let shop = new_fleet(LONG).key_prefix("shop:").nodes(&urls[..3]).connect().await.unwrap();
    let bank = new_fleet(MAX_TTL).key_prefix("bank:").nodes(&urls[2..]).connect().await.unwrap();
    eventually("all nodes to vote", LIMIT, || all_vote(&shop) && all_vote(&bank));
    let of_shop = shop.try_acquire("r").await.unwrap();
    let of_bank = bank.try_acquire("r").await.unwrap();
    // Each fleet has its own marker.
    fleet[2].del("bank:marker");
    of_bank.release().await.unwrap();
    let guard = bank.try_acquire("r").await.unwrap();
    eventually("its wait", LIMIT, || is_quarantined(&bank, 0));
    assert!(all_vote(&shop));
    guard.release().await.unwrap();
    of_shop.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_node_list_requires_new_fleet() {
    let fleet = Fleet::start(4);
    let urls = fleet.urls();
    let (old, new) = ([&urls[0], &urls[1], &urls[2]], [&urls[0], &urls[1], &urls[3]]);
    let founder = new_fleet(MAX_TTL).nodes(old).connect().await.unwrap();
    let first = builder(MAX_TTL).nodes(old).connect().await.unwrap();
    eventually("all nodes to vote", LIMIT, || all_vote(&founder) && all_vote(&first));
    founder.shutdown().await;
    let error = builder(MAX_TTL).nodes(new).connect().await.unwrap_err();
    assert!(error.to_string().contains("a different node list"), "{error}");
    for server in [&fleet[0], &fleet[1], &fleet[2]] {
        assert!(error.to_string().contains(&server.addr()), "it names them: {error}");
    }
    works(&first).await;

    let second = new_fleet(MAX_TTL).nodes(new).connect().await.unwrap();
    eventually("all nodes to vote", LIMIT, || all_vote(&second));
    works(&second).await;
    let error = first.try_acquire("r").await.unwrap_err();
    assert_eq!(not_admitted(&error), [0, 1], "{error}");
    eventually("the first to be refused", LIMIT, || {
        [0, 1].iter().all(|index| matches!(node(&first, *index).state, NodeState::Refused { .. }))
    });
    let error = first.try_acquire("r").await.unwrap_err();
    assert!(error.to_string().contains("a different node list"), "{error}");
}
