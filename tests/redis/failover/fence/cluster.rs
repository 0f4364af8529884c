//! Routing, migrations and failovers on a Cluster with three masters.

use std::error::Error;

use quorumlock::{
    FenceConnection, Locker,
    fenced::redis::{Fence, FencedScript},
};
use tokio::time::timeout;

use super::{
    TOKEN, Workload, fail_over_by_hand, lose_master, lose_reply, workload::accounts, write_error,
};
use crate::support::{
    Proxy, Server,
    acl::set_user,
    deployment::{Cluster, Deployment, wait_for},
    process::free_port,
    timing::{LIMIT, MS},
};

/// A key on server 0, in the slot that tests migrate.
const KEY: &str = "{quorumlock:}account";

mod guide {
    include!("../../fenced/guide.rs");

    pub(super) async fn withdraw_ten(locker: &Locker, redis: &FenceConnection) -> bool {
        pay(locker, redis).await.unwrap()
    }
}

fn connect(url: &str) -> FenceConnection {
    FenceConnection::new(url).unwrap().timeout(LIMIT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_name_reaches_its_master() {
    let cluster = Cluster::manual(3);
    let documented = "on >pw ~* -@all +evalsha +eval +type +get +set +hget +hset +cluster|nodes";
    for server in cluster.servers() {
        set_user(server, "data", &documented.split(' ').collect::<Vec<_>>());
    }
    let redis = connect(&cluster.url().replace("://", "://data:pw@"));

    for account in accounts() {
        let fence = Fence::of(&account);
        fence.set(&redis, &account, &account, TOKEN).await.unwrap();
        assert_eq!(fence.get(&redis, &account, TOKEN).await.unwrap(), Some(account.into_bytes()));
    }
    assert!(cluster.servers()[..3].iter().all(|master| !master.keys().is_empty()));

    let locker = Locker::builder().urls(&cluster.url()).new_fleet().connect().await.unwrap();
    Fence::of("account:7").set(&redis, "account:7", "15", TOKEN).await.unwrap();
    assert!(guide::withdraw_ten(&locker, &redis).await);
    assert!(!guide::withdraw_ten(&locker, &redis).await);

    let error = write_error(&connect(&cluster.servers()[1].url()), KEY).await;
    assert!(error.contains("use a rediss-cluster:// URL"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_whose_error_imitates_a_refusal_runs_once() {
    let cluster = Cluster::form(vec![Cluster::node(&[])], 1);
    let server = &cluster.servers()[0];
    let redis = connect(&cluster.url_of(0));

    for message in [
        format!("ASK 1 {}", server.addr()),
        format!("MOVED 1 {}", server.addr()),
        "TRYAGAIN Multiple keys request during rehashing of slot".to_owned(),
        "NOSCRIPT No matching script. Please use EVAL.".to_owned(),
    ] {
        for failure in [
            "return redis.error_reply(ARGV[1])",
            "return {err = ARGV[1]}",
            "return {{err = ARGV[1]}}",
            "error({err = ARGV[1]})",
            "error(ARGV[1], 0)",
        ] {
            // Fails on its first run only, so that a second run ends the call.
            let lua = format!("if redis.call('INCR', KEYS[1]) == 1 then {failure} end");
            let script = FencedScript::new(&lua);
            server.command(&["SCRIPT", "LOAD", script.text()]);
            server.del("a");

            let result =
                Fence::of("a").run(&redis, &script, &["a"], &[message.as_bytes()], TOKEN).await;
            assert!(result.is_err(), "{failure} with {message}");
            assert_eq!(server.get("a").as_deref(), Some("1"), "{failure} with {message}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_wait_for_each_stage_of_a_migration() -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::manual(3);
    let source = &cluster.servers()[0];
    let workload = Workload::start(&cluster.url());
    let redis = connect(&cluster.url());
    let impatient = redis.clone().timeout(MS(500));
    let fence = Fence::of(KEY);

    let migration = cluster.begin_migration();
    migration.move_only(&[fence.key()]);
    while !write_error(&impatient, KEY).await.contains("its slot is migrating") {}
    migration.move_keys();
    while !write_error(&impatient, KEY).await.contains("its slot is migrating") {}

    let read = tokio::spawn(async move { fence.get(&redis, KEY, TOKEN).await });
    workload.wait_for_error();
    assert!(!read.is_finished());
    migration.finish();

    assert_eq!(read.await??, Some(KEY.into()));
    assert!(!source.keys().iter().any(|key| key.contains(KEY)));
    workload.finish(cluster.servers()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_manual_failover() {
    fail_over_by_hand(Cluster::manual(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_killed_master() {
    lose_master(Cluster::start(), Server::kill).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_recover_from_a_silent_master() {
    lose_master(Cluster::start(), Server::freeze).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn new_client_reaches_the_other_masters_while_any_one_is_down() {
    let cluster = Cluster::manual(3);
    let writer = connect(&cluster.url());
    for account in accounts() {
        Fence::of(&account).set(&writer, &account, "x", TOKEN).await.unwrap();
    }

    let masters = &cluster.servers()[..3];
    for (down, up) in [(0, 1), (1, 2), (2, 0)] {
        let keys = masters[up].keys();
        let account = accounts().find(|account| keys.contains(account)).unwrap();
        masters[down].freeze();
        let redis = connect(&cluster.url_of(up));
        let result = Fence::of(&account).claim(&redis, TOKEN).await;
        masters[down].thaw();
        cluster.settle();
        result.unwrap_or_else(|error| panic!("without master {down}: {error:?}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_cluster_at_a_dead_masters_address_is_not_written_to() {
    // Redis 6 lacks `cluster-port`.
    if !Server::start().is_at_least(7) {
        return;
    }
    // With a different bus port, our nodes cannot detect the new ID and keep listing the address.
    let node = Cluster::node(&["--cluster-port", &free_port().to_string()]);
    let ours = Cluster::manual(3);
    let foreign = Cluster::form(vec![node], 1);
    let foreign = &foreign.servers()[0];
    ours.servers()[0].kill();
    foreign.restart_on(ours.servers()[0].port());

    let error = write_error(&connect(&ours.url_of(1)), KEY).await;
    assert!(error.contains("not a known member"), "{error}");
    assert_eq!(foreign.info("commandstats").get("cmdstat_evalsha"), None);
}

/// Makes all nodes announce a proxy as the address of server 0. Returns `None` on Redis 6, where a
/// running node keeps listing its own former port.
fn announce_proxy(cluster: &Cluster) -> Option<Proxy> {
    if !cluster.servers()[0].is_at_least(7) {
        return None;
    }
    let proxy = Proxy::start(cluster.servers()[0].port());
    cluster.servers()[0].ok(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]);
    for server in cluster.servers() {
        wait_for("the announced port", || {
            server.command(&["CLUSTER", "NODES"]).into_text().unwrap().contains(&proxy.addr())
        });
    }
    Some(proxy)
}

fn three_masters() -> Cluster {
    Cluster::form((0..3).map(|_| Cluster::node(&[])).collect(), 3)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn call_is_not_repeated_after_a_lost_reply() {
    let cluster = three_masters();
    let Some(proxy) = announce_proxy(&cluster) else { return };
    lose_reply(&connect(&cluster.url_of(1)), &cluster.servers()[0], &proxy, KEY).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn request_that_arrives_after_its_connection_closed_runs_once() {
    let cluster = three_masters();
    let Some(proxy) = announce_proxy(&cluster) else { return };
    let workload = Workload::start(&cluster.url_of(1));

    proxy.hold_requests();
    wait_for("a delayed request", || proxy.held_bytes() > 0);
    proxy.orphan();
    proxy.pass();
    workload.wait_for_success();
    proxy.release_orphans();
    wait_for("the late reply", || proxy.swallowed_bytes() > 0);
    workload.finish(cluster.servers()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_names_go_straight_to_a_known_master() {
    let cluster = three_masters();
    let redis = connect(&cluster.url());
    for name in 0..200 {
        Fence::of(&name.to_string()).claim(&redis, TOKEN).await.unwrap();
    }

    let mut redirections = 0;
    for server in cluster.servers() {
        if let Some(count) = server.info("errorstats").get("errorstat_MOVED") {
            redirections += count.trim_start_matches("count=").parse::<u32>().unwrap();
        }
    }
    assert_eq!(redirections, 2, "one for each master but the first");
}

fn connections_received(server: &Server) -> u32 {
    server.info("stats")["total_connections_received"].parse().unwrap()
}

/// Assigns the slot of `name`, whose keys must have been deleted, to `target`.
fn move_slot(cluster: &Cluster, name: &str, target: &Server) {
    let slot = target.command(&["CLUSTER", "KEYSLOT", Fence::of(name).key()]).into_int();
    let id = target.command(&["CLUSTER", "MYID"]).into_text().unwrap();
    for server in cluster.servers() {
        server.ok(&["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", &id]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn calls_follow_the_slots_of_a_master_that_is_removed() {
    let args = ["--cluster-require-full-coverage", "no"];
    let cluster = Cluster::form((0..3).map(|_| Cluster::node(&args)).collect(), 3);
    let redis = connect(&cluster.url());
    let names: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    for name in &names {
        Fence::of(name).claim(&redis, TOKEN).await.unwrap();
    }
    // Only the client's first node has redirected calls. It stays in the Cluster.
    let mut servers: Vec<&Server> = cluster.servers().iter().collect();
    servers.sort_by_key(|server| server.info("errorstats").contains_key("errorstat_MOVED"));
    let [leaving, target, other] = servers[..] else { unreachable!() };

    let keys = leaving.keys();
    let is_leaving = |name: &&String| keys.iter().any(|key| key == Fence::of(name).key());
    let mut moved: Vec<&String> = names.iter().filter(is_leaving).collect();
    let [kept, on_first] = [(); 2].map(|()| moved.pop().unwrap());
    leaving.ok(&["FLUSHALL"]);
    target.command(&["CLUSTER", "BUMPEPOCH"]);
    for name in &moved {
        move_slot(&cluster, name, target);
    }

    // Only some of the slots are used before the master leaves.
    let (used, unused) = moved.split_at(moved.len() / 2);
    let before = connections_received(leaving);
    for name in used {
        Fence::of(name).claim(&redis, TOKEN).await.unwrap();
    }
    let reconnections = connections_received(leaving) - before;
    assert!(used.len() > 20 && reconnections <= 1, "{reconnections}, with this test's own");

    // The former owner is asked only once about a slot that has moved to the client's first node.
    leaving.ok(&["FLUSHALL"]);
    other.command(&["CLUSTER", "BUMPEPOCH"]);
    move_slot(&cluster, on_first, other);
    let commands = || leaving.info("stats")["total_commands_processed"].parse::<u64>().unwrap();
    let before = commands();
    for _ in 0..50 {
        Fence::of(on_first).claim(&redis, TOKEN).await.unwrap();
    }
    assert!(commands() - before < 25);

    // The master's other slots do not depend on the client's first node.
    other.freeze();
    Fence::of(kept).claim(&redis, TOKEN).await.unwrap();
    other.thaw();

    let id = leaving.command(&["CLUSTER", "MYID"]).into_text().unwrap();
    target.ok(&["CLUSTER", "FORGET", &id]);
    other.ok(&["CLUSTER", "FORGET", &id]);
    leaving.ok(&["FLUSHALL"]);
    leaving.ok(&["CLUSTER", "RESET"]);
    for name in unused {
        Fence::of(name).claim(&redis, TOKEN).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn impatient_client_leaves_a_silent_former_master() {
    let args = ["--cluster-require-full-coverage", "no"];
    let cluster = Cluster::form((0..3).map(|_| Cluster::node(&args)).collect(), 3);
    let redis = FenceConnection::new(&cluster.url()).unwrap().timeout(MS(4_000));
    let claim_until_accepted = async |name: &str| {
        let fence = Fence::of(name);
        while !matches!(timeout(MS(500), fence.claim(&redis, TOKEN)).await, Ok(Ok(()))) {}
    };
    let names: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    for name in &names {
        claim_until_accepted(name).await;
    }
    let mut servers: Vec<&Server> = cluster.servers().iter().collect();
    servers.sort_by_key(|server| server.info("errorstats").contains_key("errorstat_MOVED"));
    let [leaving, target, _first] = servers[..] else { unreachable!() };

    let keys = leaving.keys();
    let is_leaving = |name: &&String| keys.iter().any(|key| key == Fence::of(name).key());
    let moved: Vec<&String> = names.iter().filter(is_leaving).collect();
    leaving.ok(&["FLUSHALL"]);
    target.command(&["CLUSTER", "BUMPEPOCH"]);
    for name in &moved {
        move_slot(&cluster, name, target);
    }
    claim_until_accepted(moved[0]).await;

    // An unused link is only replaced after a minute.
    leaving.freeze();
    timeout(MS(30_000), claim_until_accepted(moved[1])).await.unwrap();
}
