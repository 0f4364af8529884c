//! Sentinels move, are replaced, and switch the master.

use tokio::time::{Instant, sleep};

use crate::{
    failover::client::{
        LIMIT, POLL, TTL, acquire, assert_held, assert_uninterrupted, builder, connect,
        measure_quarantine,
    },
    support::deployment::{Deployment, Sentinels, wait_for},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_held_lock_survives_a_manual_failover() {
    let deployment = Sentinels::manual();
    // Renewals do not reach the new master until the sentinels agree on it.
    let client = builder(&deployment.url()).ttl(2 * TTL).max_ttl(2 * TTL).connect().await.unwrap();
    let held = acquire(&client, "held").await;
    wait_for("the lock to replicate", || {
        deployment.servers().iter().all(|server| server.exists("quorumlock:lock:held"))
    });
    let fail_over = || deployment.switch_by_hand();
    let quarantine =
        measure_quarantine(&client, deployment.servers(), "quorumlock:marker", fail_over).await;
    assert!(quarantine > 2 * TTL, "the quarantine lasted only {quarantine:?}");
    assert_held(&held);
    held.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn locking_continues_while_two_sentinels_move_in_turn() {
    let deployment = Sentinels::manual();
    let client = connect(&deployment.url()).await;
    let held = acquire(&client, "held").await;
    for index in [0, 1] {
        deployment.relocate_sentinel(index);
        deployment.settle();
        assert_uninterrupted(&client, &held).await;
    }
    held.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_follow_a_failover_after_all_sentinels_are_replaced() {
    let deployment = Sentinels::manual();
    let client = connect(&deployment.url()).await;
    let idle = connect(&deployment.url()).await;
    let held = acquire(&client, "held").await;
    for index in 0..3 {
        deployment.replace_sentinel(index);
        deployment.reset();
        assert_uninterrupted(&client, &held).await;
    }
    deployment.master_server().kill();
    deployment.switch_by_hand();
    for (client, name) in [(&client, "by-active"), (&idle, "by-idle")] {
        let _guard = acquire(client, name).await;
        assert!(deployment.master_server().exists(&format!("quorumlock:lock:{name}")));
    }
}

/// Leaves sentinels 0 and 1 with six listed sentinels, of which three are alive.
fn accumulate_stale_sentinels(deployment: &Sentinels) {
    for _ in 0..3 {
        deployment.replace_sentinel(2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn errors_recommend_sentinel_reset_and_clients_recover_after_it() {
    let deployment = Sentinels::manual();
    let client = connect(&deployment.url()).await;
    drop(acquire(&client, "before").await);
    accumulate_stale_sentinels(&deployment);

    let started = Instant::now();
    loop {
        let error = client.try_acquire("during").await.unwrap_err().to_string();
        if error.contains("SENTINEL RESET") {
            break;
        }
        // On a busy machine, an attempt can time out before the sentinels reply.
        assert!(started.elapsed() < LIMIT, "{error}");
        sleep(POLL).await;
    }
    let error = builder(&deployment.url()).connect().await.unwrap_err().to_string();
    assert!(error.contains("SENTINEL RESET"), "{error}");

    deployment.reset();
    acquire(&client, "after").await.release().await.unwrap();
}

#[cfg(feature = "cli")]
#[test]
#[ignore = "slow"]
fn doctor_recommends_sentinel_reset() {
    let deployment = Sentinels::manual();
    accumulate_stale_sentinels(&deployment);
    let output = test_support::cli!(deployment.url()).arg("doctor").output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && text.contains("SENTINEL RESET"), "{text}");
}
