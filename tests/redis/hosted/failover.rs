//! Failover behind one address, such as a primary endpoint or a Kubernetes service.

use std::{
    assert_matches,
    time::{Duration, Instant},
};

use quorumlock::{ConnectError, LockOptions, Locker};
use tokio::time::sleep;

use crate::{
    hosted::common::{assert_locks_work, lock_and_release, run, single},
    support::{
        Server, eventually,
        provider::{Provider, Quirk},
        timing::{HALF_TTL, LIMIT},
    },
};

/// How long the address keeps routing to the demoted master.
const ADDRESS_LAG: Duration = Duration::from_millis(300);

fn master_and_replica() -> [Server; 2] {
    let servers = [(); 2].map(|()| Server::with_args(&["--repl-diskless-sync", "no"]));
    run(&servers[1], &["REPLICAOF", "127.0.0.1", &servers[0].port().to_string()]);
    eventually("replication", LIMIT, || {
        servers[1].info("replication")["master_link_status"] == "up"
    });
    servers
}

async fn assert_recovery_from_failover(quirks: &[Quirk]) {
    let [old, new] = master_and_replica();
    let provider = Provider::start(&old, quirks);
    let client = single(provider.url()).connect().await.unwrap();
    let before = lock_and_release(&client).await;
    old.set_raw("replicated", "1", None);
    eventually("the replica to catch up", LIMIT, || new.exists("replicated"));

    run(&new, &["REPLICAOF", "NO", "ONE"]);
    run(&old, &["REPLICAOF", "127.0.0.1", &new.port().to_string()]);
    let after = tokio::spawn(async move { lock_and_release(&client).await });
    sleep(ADDRESS_LAG).await;
    assert!(!after.is_finished());
    provider.move_to(&new);
    assert!(after.await.unwrap() > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_recovers_when_the_address_moves_after_the_demotion() {
    assert_recovery_from_failover(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_recovers_when_info_does_not_report_the_role() {
    assert_recovery_from_failover(&[Quirk::MissingInfoField("role")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_follows_the_address_while_the_old_master_accepts_writes() {
    let [old, new] = master_and_replica();
    let provider = Provider::start(&old, &[]);
    let _client = single(provider.url()).connect().await.unwrap();
    eventually("the marker to be replicated", LIMIT, || new.exists("quorumlock:marker"));

    provider.move_to(&new);
    run(&new, &["REPLICAOF", "NO", "ONE"]);
    let is_marked = || new.get("quorumlock:marker").unwrap().contains(&new.run_id());
    eventually("the client to reach the new master", LIMIT, is_marked);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn planned_failover_keeps_a_renewed_lock_and_outlasts_an_unrenewed_one() {
    let [old, new] = master_and_replica();
    let provider = Provider::start(&old, &[]);
    let builder = || Locker::builder().urls(&provider.url()).connect_timeout(LIMIT);
    let holder = builder().new_fleet().connect().await.unwrap();
    let renewed = holder.acquire("renewed").await.unwrap();
    eventually("the lock to be replicated", LIMIT, || new.exists("quorumlock:lock:renewed"));

    provider.move_to(&new);
    run(&new, &["REPLICAOF", "NO", "ONE"]);
    let last_grant = async {
        // The holder's next inspection is 5 s after its first.
        sleep(Duration::from_secs(3)).await;
        holder.with_options(LockOptions::new().without_renewal()).try_acquire("unrenewed").await
    };
    let (unrenewed, rival) = tokio::join!(last_grant, builder().connect());
    let rival = rival.unwrap();

    let _granted = rival.acquire("unrenewed").await.unwrap();
    assert!(unrenewed.ok().is_none_or(|guard| guard.remaining().is_zero()), "two holders");
    assert!(rival.try_acquire("renewed").await.unwrap_err().is_contended());
    renewed.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn client_keeps_its_connection_while_the_address_stays() {
    let [master, replica] = master_and_replica();
    let provider = Provider::start(&master, &[]);
    let client = single(provider.url()).connect().await.unwrap();
    let voting_since = client.nodes()[0].since;

    replica.kill();
    eventually("two checks of the address", LIMIT, || provider.connections() >= 3);
    assert_eq!(client.nodes()[0].since, voting_since);
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_retries_a_replica_until_its_timeout() {
    let [_master, replica] = master_and_replica();
    let provider = Provider::start(&replica, &[]);
    let started = Instant::now();
    // A node that has not been inspected by the timeout counts as connected.
    let error = single(provider.url()).connect_timeout(HALF_TTL).connect().await.unwrap_err();
    assert!(started.elapsed() >= HALF_TTL, "{:?}", started.elapsed());
    assert_matches!(error, ConnectError::Unfit { .. });
    assert!(error.to_string().contains("replica"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_succeeds_when_the_address_moves_to_the_master() {
    let [master, replica] = master_and_replica();
    let provider = Provider::start(&replica, &[]);
    let client = tokio::spawn(assert_locks_work(single(provider.url())));
    eventually("retries on the replica", LIMIT, || provider.connections() >= 3);
    provider.move_to(&master);
    client.await.unwrap();
}
