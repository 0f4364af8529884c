//! The slot that holds the locks migrates to another master.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{LockGuard, Locker};

use crate::{
    failover::client::{
        PAST_TTL, TTL, acquire, assert_exclusive, assert_held, builder, connect,
        measure_quarantine, throughout,
    },
    support::{
        deployment::{Cluster, Deployment},
        eventually,
        timing::LIMIT,
    },
};

/// Acquires the locks concurrently, so that their renewals are batched.
async fn acquire_several(client: &Locker) -> Vec<LockGuard> {
    let readers = join_all([(); 2].map(async |()| client.acquire_shared("shared").await.unwrap()));
    let writers = join_all(["a", "b", "c", "d", "e", "f"].map(|name| acquire(client, name)));
    let (mut guards, readers) = tokio::join!(writers, readers);
    guards.extend(readers);
    guards
}

async fn hold_while_migrating(interfere: fn(&Cluster)) {
    let cluster = Cluster::manual(3);
    let client = connect(&cluster.url()).await;
    let held = acquire_several(&client).await;
    let migration = cluster.begin_migration();
    let mut errors = Vec::new();
    for _ in 0..2 {
        throughout(PAST_TTL, async || {
            errors.extend(client.try_acquire("second").await.err().map(|error| error.to_string()));
            held.iter().for_each(assert_held);
        })
        .await;
        interfere(&cluster);
    }
    // Some attempts fail for another reason, such as a timeout or the killed connection.
    let explained = errors.iter().filter(|error| error.to_lowercase().contains("migrat")).count();
    assert!(2 * explained >= errors.len(), "{explained} of {}: {:?}", errors.len(), errors.last());

    migration.abort();
    drop(acquire(&client, "second").await);
    for guard in held {
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn held_locks_survive_new_requests_while_the_slot_is_migrating() {
    hold_while_migrating(|_| ()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn held_locks_survive_a_reconnect_while_the_slot_is_migrating() {
    hold_while_migrating(|cluster| {
        let kill =
            |kind: &str| cluster.servers()[0].command(&["CLIENT", "KILL", "TYPE", kind]).into_int();
        assert!(kill("normal") + kill("pubsub") > 0);
    })
    .await;
}

/// Moves the keys, and assigns the slot after `delay`. The locks' TTL is twice [`TTL`].
async fn hold_across_migration(delay: Duration) {
    let cluster = Cluster::manual(3);
    let client = builder(&cluster.url()).ttl(2 * TTL).max_ttl(2 * TTL).connect().await.unwrap();
    let held = acquire_several(&client).await;
    let migration = cluster.begin_migration();
    migration.move_keys();
    throughout(delay, async || held.iter().for_each(assert_held)).await;

    let finish = || migration.finish();
    let quarantine =
        measure_quarantine(&client, cluster.servers(), "{quorumlock:}marker", finish).await;
    assert!(quarantine > 2 * TTL, "the quarantine lasted only {quarantine:?}");
    for guard in held {
        assert_held(&guard);
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn held_locks_survive_an_immediate_migration() {
    hold_across_migration(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn held_locks_survive_a_migration_that_takes_half_their_ttl() {
    hold_across_migration(TTL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_migration_that_stalls_after_moving_the_keys_loses_locks_without_overlap() {
    let cluster = Cluster::manual(3);
    let holder = connect(&cluster.url()).await;
    let rival = connect(&cluster.url()).await;
    let held = acquire(&holder, "held").await;
    let migration = cluster.begin_migration();
    migration.move_keys();
    throughout(PAST_TTL, async || assert_exclusive(&rival, &held).await).await;
    assert!(held.is_lost(), "renewals do not follow ASK redirections");

    migration.finish();
    for client in [&rival, &holder] {
        acquire(client, "held").await.release().await.unwrap();
        assert!(held.remaining().is_zero());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn mirrored_locks_are_renewed_after_the_marker_has_moved() {
    let cluster = Cluster::manual(3);
    for server in cluster.servers() {
        server.ok(&["CONFIG", "SET", "maxmemory", "1gb"]);
        server.ok(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    }
    let client = builder(&cluster.url()).ttl(2 * TTL).max_ttl(2 * TTL).connect().await.unwrap();
    let held = acquire_several(&client).await;
    let migration = cluster.begin_migration();
    migration.move_only(&["{quorumlock:}marker", "{quorumlock:}max"]);
    throughout(2 * PAST_TTL, async || held.iter().for_each(assert_held)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn client_is_not_ready_while_the_slot_is_migrating() {
    let cluster = Cluster::manual(3);
    let client = connect(&cluster.url()).await;
    acquire(&client, "before").await.release().await.unwrap();
    let migration = cluster.begin_migration();
    eventually("the refusal", LIMIT, || client.nodes()[0].state.to_string().contains("migrating"));
    throughout(TTL, async || assert!(!client.is_ready())).await;
    migration.abort();
    eventually("the recovery", LIMIT, || client.is_ready());
    acquire(&client, "after").await.release().await.unwrap();
}
