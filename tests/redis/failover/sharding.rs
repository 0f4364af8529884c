//! A Cluster URL with `shards`. Each of the three masters stores the shard with its index.

use std::{assert_matches, time::Duration};

use quorumlock::{AcquireError, ConnectError, LockGuard, Locker, LockerBuilder, OptionsError};
use tokio::time::{Instant, timeout};

use crate::{
    failover::client::{
        LIMIT, PAST_TTL, TTL, acquire, assert_exclusive, assert_held, builder, throughout,
    },
    support::{
        Server,
        deployment::{Cluster, Deployment, wait_for},
    },
};

const PREFIXES: [&str; 3] = ["{quorumlock:}", "{716}{quorumlock:}1/3:", "{26}{quorumlock:}2/3:"];
const HOME_MARKER: &str = "{quorumlock:}marker";

fn sharded(cluster: &Cluster, count: usize) -> LockerBuilder {
    builder(&format!("{}&shards={count}", cluster.url()))
}

async fn connect(cluster: &Cluster) -> Locker {
    let client = sharded(cluster, 3).connect().await.unwrap();
    client.wait_until_ready().await.unwrap();
    client
}

/// Returns a name on this one of three shards, by the documented hash.
fn name_on(shard: usize, stem: &str) -> String {
    let mut names = (0..100).map(|number| format!("{stem}:{number}"));
    names.find(|name| usize::from(fred::util::redis_keyslot(name.as_bytes())) % 3 == shard).unwrap()
}

fn write_another_layout(cluster: &Cluster) {
    let home = &cluster.servers()[0];
    let marker = home.get(HOME_MARKER).unwrap();
    home.set_raw(HOME_MARKER, &marker.replace("shards=3", "shards=4"), None);
}

async fn hold_each_shard(client: &Locker) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for shard in 0..3 {
        guards.push(acquire(client, &name_on(shard, "held")).await);
    }
    guards
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn locks_are_spread_over_the_masters_and_stay_exclusive() {
    let cluster = Cluster::manual(3);
    let held = hold_each_shard(&connect(&cluster).await).await;
    let rival = connect(&cluster).await;

    for ((guard, server), prefix) in held.iter().zip(cluster.servers()).zip(PREFIXES) {
        assert!(server.exists(&format!("{prefix}lock:{}", guard.resource())), "{guard:?}");
        assert_exclusive(&rival, guard).await;
    }
    assert_eq!(rival.holders().await.unwrap().len(), 3);

    let names = [held[2].resource(), "free", held[0].resource()];
    let found = rival.holders_of(names).await.unwrap();
    assert!(found.iter().map(|(name, _)| name).eq([names[0], names[2]]), "{found:?}");

    // The holder's client is dropped, so the drivers of the other two shards now stop.
    let last = held.into_iter().next_back().unwrap();
    throughout(PAST_TTL, async || assert_held(&last)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shards_share_and_reuse_their_confirmations() {
    let cluster = Cluster::manual(3);
    let client = connect(&cluster).await;
    let queries = |server: &Server| server.calls("cluster");
    let before = queries(&cluster.servers()[1]);

    let started = Instant::now();
    for number in 0..600 {
        acquire(&client, &format!("orders:{number}")).await.release().await.unwrap();
    }
    let rounds = queries(&cluster.servers()[1]) - before;
    // A second round can start while the last reply to the first is pending.
    let windows = started.elapsed().as_millis() / 100;
    assert!(u128::from(rounds) <= 2 * windows + 10, "{rounds} rounds in {windows} windows");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_shard_affects_only_its_own_names() {
    let cluster = Cluster::manual(3);
    let client = connect(&cluster).await;
    let held = hold_each_shard(&client).await;
    cluster.servers()[0].kill();
    throughout(PAST_TTL, async || held[1..].iter().for_each(assert_held)).await;
    assert!(held[0].is_lost());

    for (number, client) in [client, connect(&cluster).await].iter().enumerate() {
        let job = name_on(1, &format!("job-{number}"));
        let _outcome = client
            .once(&job, LIMIT, async |_| Ok::<_, Box<dyn std::error::Error>>(()))
            .await
            .unwrap();
        assert!(client.completion_ttl(&job).await.unwrap().is_some());
        assert!(client.is_ready());

        let errors = [
            client.try_acquire(&name_on(0, "free")).await.unwrap_err(),
            client.holders().await.unwrap_err(),
            client.jobs().await.unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.to_string().contains("shard 0")), "{errors:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn locks_of_all_shards_survive_the_failover_of_one() {
    let cluster = Cluster::manual(3);
    let client = sharded(&cluster, 3).ttl(2 * TTL).max_ttl(2 * TTL).connect().await.unwrap();
    let held = hold_each_shard(&client).await;

    cluster.switch_by_hand();
    wait_for("the promotion", || cluster.master() == Some(3));
    let new = acquire(&client, &name_on(0, "new")).await;
    assert!(cluster.servers()[3].exists(&format!("{}lock:{}", PREFIXES[0], new.resource())));
    held.iter().for_each(assert_held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_layouts_and_raw_keys_are_refused() {
    let cluster = Cluster::manual(3);
    let _client = connect(&cluster).await;
    let markers = |server: &Server| server.command(&["KEYS", "*marker"]).into_array().len();
    let marker_count = || cluster.servers()[..3].iter().map(markers).sum::<usize>();
    let before = cluster.servers()[0].get(HOME_MARKER);

    for other in [sharded(&cluster, 1), sharded(&cluster, 6), builder(&cluster.url()).new_fleet()] {
        let error = other.connect().await.unwrap_err();
        let ConnectError::Unfit { reason, .. } = &error else { panic!("{error}") };
        assert!(reason.contains("in use with shards=3") && reason.contains("new key_prefix"));
    }
    assert_eq!((marker_count(), cluster.servers()[0].get(HOME_MARKER)), (3, before));

    let error = sharded(&cluster, 3).raw_lock_keys().connect_lazy().unwrap_err();
    assert!(error.to_string().contains("without `shards`"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_count_gets_no_lock_while_shard_0_is_down() {
    // With five masters, the remaining ones suffice to adopt each other.
    let cluster = Cluster::manual(5);
    let _client = connect(&cluster).await;
    cluster.servers()[0].kill();

    let other = sharded(&cluster, 5).connect_lazy().unwrap();
    wait_for("the other shards to wait for shard 0", || {
        other.nodes()[1..].iter().all(|node| node.state.to_string().contains("until shard 0"))
    });
    for number in 0..20 {
        other.try_acquire(&format!("orders:{number}")).await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn marker_of_another_layout_stops_the_client_and_ends_its_locks() {
    let cluster = Cluster::manual(3);
    let beyond_the_test = Duration::from_mins(1);
    let client =
        sharded(&cluster, 3).ttl(beyond_the_test).max_ttl(beyond_the_test).connect().await.unwrap();
    let held = hold_each_shard(&client).await;

    write_another_layout(&cluster);
    for guard in &held {
        timeout(LIMIT, guard.lost()).await.unwrap();
    }

    let error = client.acquire(&name_on(2, "free")).await.unwrap_err();
    assert_matches!(error, AcquireError::Options(OptionsError::Layout(_)), "{error}");
    assert!(!client.is_ready());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vote_from_before_a_layout_conflict_grants_no_lock() {
    let cluster = Cluster::manual(3);
    let client = sharded(&cluster, 3)
        .ttl(2 * LIMIT)
        .max_ttl(2 * LIMIT)
        .node_timeout(LIMIT / 2)
        .connect()
        .await
        .unwrap();
    let held = hold_each_shard(&client).await;

    // The call is not polled while its vote arrives and the client finds the conflict.
    let name = name_on(2, "late");
    let server = &cluster.servers()[2];
    let mut call = Box::pin(client.try_acquire(&name));
    server.freeze();
    assert!(futures::poll!(&mut call).is_pending());
    server.thaw();
    wait_for("the vote", || server.exists(&format!("{}lock:{name}", PREFIXES[2])));
    write_another_layout(&cluster);
    timeout(LIMIT, held[0].lost()).await.unwrap();

    let error = call.await.unwrap_err();
    assert_matches!(error, AcquireError::Options(OptionsError::Layout(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shard_0_is_recovered_from_an_unsharded_client() {
    let cluster = Cluster::manual(3);
    let home = &cluster.servers()[0];
    let first = connect(&cluster).await;
    let token = first.acquire_fenced(&name_on(0, "r")).await.unwrap().token();
    first.shutdown().await;

    let unsharded = builder(&cluster.url()).connect_lazy().unwrap();
    unsharded.try_acquire("r").await.unwrap_err();
    home.ok(&["FLUSHALL"]);
    wait_for("the takeover", || unsharded.is_ready());
    sharded(&cluster, 3).connect().await.unwrap_err();

    // The steps in the manual.
    unsharded.shutdown().await;
    tokio::time::sleep(PAST_TTL).await;
    home.del(HOME_MARKER);
    let recovered = builder(&format!("{}&shards=3", cluster.url())).connect().await.unwrap();
    drop(hold_each_shard(&recovered).await);
    assert!(recovered.acquire_fenced(&name_on(0, "r")).await.unwrap().token() > token);
}
