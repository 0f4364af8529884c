//! A new leader, after which the former one can revoke the leases that it knew.

use quorumlock::etcd::etcd_client::{KeyValue, LeaseStatus, PutOptions};

use super::*;
use crate::{failures::leader, support::timing::SECS};

async fn elect_another_leader(etcds: &Etcds) {
    let old = leader(etcds).await;
    let client = async |index: usize| Client::connect([&etcds.urls()[index]], None).await.unwrap();
    let status = client((old + 1) % 3).await.status().await.unwrap();
    client(old).await.move_leader(status.header().unwrap().member_id()).await.unwrap();
}

async fn leases(client: &mut Client) -> Vec<i64> {
    client.leases().await.unwrap().leases().iter().map(LeaseStatus::id).collect()
}

async fn only_key(client: &mut Client) -> KeyValue {
    let options = GetOptions::new().with_prefix();
    let [key] =
        client.get("quorumlock/", Some(options)).await.unwrap().take_kvs().try_into().unwrap();
    key
}

/// Moves the only key to a new lease, as a concurrent request might, and returns that lease.
async fn move_key(client: &mut Client) -> i64 {
    let lease = client.lease_grant(60, None).await.unwrap().id();
    let options = PutOptions::new().with_ignore_value().with_lease(lease);
    let key = only_key(client).await;
    client.put(key.key(), "", Some(options)).await.unwrap();
    lease
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_lock_survives_the_revocations_of_the_former_leader() {
    let etcds = Etcds::start(3);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let mut guard = locker.acquire("r").await.unwrap();
    let before = only_key(&mut client).await;
    guard.extend(SECS(10)).await.unwrap();
    assert_eq!(only_key(&mut client).await.lease(), before.lease(), "without an election");

    elect_another_leader(&etcds).await;
    guard.extend(SECS(10)).await.unwrap();
    client.lease_revoke(before.lease()).await.unwrap();

    let after = only_key(&mut client).await;
    assert_eq!(
        (after.create_revision(), after.value()),
        (before.create_revision(), before.value())
    );
    guard.extend(SECS(10)).await.unwrap();
    assert_eq!(only_key(&mut client).await.lease(), after.lease(), "in the same term");

    // This revokes the lease instead of deleting the key.
    drop(guard);
    locker.shutdown().await;
    assert_eq!(keys(&mut client).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn readers_and_waiters_keep_their_places_on_new_leases() {
    let etcds = Etcds::start(3);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let readers =
        [locker.acquire_shared("r").await.unwrap(), locker.acquire_shared("r").await.unwrap()];
    let writer = tokio::spawn({
        let locker = locker.clone();
        async move { locker.acquire("r").await }
    });
    wait_for_keys(&mut client, 3).await;
    let (queue, known) = (keys(&mut client).await, leases(&mut client).await);

    elect_another_leader(&etcds).await;
    let started = Instant::now();
    while leases(&mut client).await.iter().any(|lease| known.contains(lease)) {
        assert!(started.elapsed() < LIMIT, "a former lease is still renewed");
        sleep(MS(100)).await;
    }
    assert_eq!(keys(&mut client).await, queue);

    for reader in readers {
        reader.release().await.unwrap();
    }
    writer.await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_finds_a_revoked_reader_and_a_deleted_key() {
    let etcds = Etcds::start(3);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let mut deleted = locker.acquire("a").await.unwrap();
    let mut revoked = locker.acquire_shared("b").await.unwrap();
    elect_another_leader(&etcds).await;

    delete_key(&mut client).await;
    locker.revoke("b", &locker.holder("b").await.unwrap().unwrap()).await.unwrap();
    assert!(deleted.extend(SECS(10)).await.unwrap_err().is_lost());
    assert!(revoked.extend(SECS(10)).await.unwrap_err().is_lost());
    assert_eq!(keys(&mut client).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_from_an_outdated_lease_neither_moves_the_key_nor_counts() {
    let etcds = Etcds::start(3);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let mut guard = locker.acquire("r").await.unwrap();
    let lease = move_key(&mut client).await;

    elect_another_leader(&etcds).await;
    guard.extend(SECS(10)).await.unwrap_err();
    assert_eq!(only_key(&mut client).await.lease(), lease);
}

#[tokio::test(flavor = "multi_thread")]
async fn downgrade_leaves_the_key_on_its_lease() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let writer = locker.acquire_fenced("r").await.unwrap();
    let lease = move_key(&mut client).await;

    let _reader = locker.downgrade(writer).await.unwrap();
    assert_eq!(only_key(&mut client).await.lease(), lease);
}

#[tokio::test(flavor = "multi_thread")]
async fn downgrade_leaves_a_changed_value() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let writer = locker.acquire_fenced("r").await.unwrap();
    // An earlier copy of the request has applied, and a revocation has followed it.
    let key = only_key(&mut client).await;
    let same_lease = PutOptions::new().with_ignore_lease();
    client.put(key.key(), "reader changed", Some(same_lease)).await.unwrap();

    let _reader = locker.downgrade(writer).await.unwrap();
    assert_eq!(only_key(&mut client).await.value(), b"reader changed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn thousands_of_locks_survive_a_crash_of_the_leader() {
    let etcds = Etcds::start(3);
    let locker = connect(&etcds).await;
    let locker = locker.with_options(ttl(30_000).wait_timeout(LIMIT * 4));
    let guards = hold(&locker, 3_000).await;

    etcds.kill(leader(&etcds).await);
    wait_for_renewal(&guards).await;
    wait_for_renewal(&guards).await;
}
