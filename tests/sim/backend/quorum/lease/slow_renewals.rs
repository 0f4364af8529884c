//! Slow replies and stalls neither cost a lock nor hide its loss.

use futures::future::join_all;
use quorumlock::sim::LinkFaults;
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{
        KEY, impatient, new_cluster, new_fleet, process, process_with, set_round_trip, timed,
    },
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn slow_renewal_counts_from_its_own_request() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    let mut guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 1_900);
    guard.at_risk().await;
    // The reply arrives after the retry was sent.
    sleep(MS(1_701)).await;
    assert_eq!(guard.remaining(), MS(9_898 - 200 - 1_701));
    sleep(MS(60_000)).await;
    let (extended, took) = timed(guard.extend(MS(10_000))).await;
    assert!(!extended.unwrap_err().is_lost() && took <= MS(200), "{took:?}");
    let (released, took) = timed(guard.release()).await;
    assert!(!released.unwrap_err().is_lost() && took <= MS(200), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_replies_cost_none_of_many_locks() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, impatient().max_in_flight(16)).await;
    let guards =
        join_all((0..100).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await;
    set_round_trip(&cluster, &process, 250);
    sleep(MS(30_000)).await;
    assert_eq!(guards.iter().filter(|guard| guard.is_lost()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn slow_reply_still_reveals_a_loss() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, impatient()).await;
    let guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 250);
    cluster.delete_key(0, KEY);
    timeout(MS(3_600), guard.lost()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn renewal_on_a_replaced_connection_outlasts_a_slow_reconnect() {
    for batch_size in [1, 8] {
        let cluster = new_cluster(1);
        cluster.send_together(batch_size);
        // The simulated handshake kills the old connection at once; a real one takes several round trips.
        cluster.allow_client_kill(0, false);
        let (process, locker) = process(&cluster).await;
        let guard = locker.acquire_all(["a", "b"]).await.unwrap();
        set_round_trip(&cluster, &process, 1_000);
        sleep(MS(3_300)).await;
        cluster.freeze(0);
        sleep(MS(4_900)).await;
        cluster.thaw(0);
        sleep(MS(20_000)).await;
        assert!(!guard.is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn lock_on_the_only_node_survives_any_stall_below_half_the_ttl() {
    for ttl in [2_000, 5_000, 10_000, 30_000] {
        for (phase, is_partition) in (0..20).flat_map(|phase| [(phase, false), (phase, true)]) {
            let cluster = new_cluster(1);
            let (process, locker) =
                process_with(&cluster, new_fleet().ttl(MS(ttl)).max_ttl(MS(ttl))).await;
            let guard = locker.acquire("r").await.unwrap();
            sleep(MS(ttl * phase / 58)).await;
            if is_partition {
                process.set_link(0, LinkFaults::partitioned());
            } else {
                cluster.freeze(0);
            }
            sleep(MS(ttl * 49 / 100)).await;
            set_round_trip(&cluster, &process, 2);
            cluster.thaw(0);
            sleep(MS(ttl)).await;
            assert!(!guard.is_lost(), "TTL {ttl}, phase {phase}, partition: {is_partition}");
        }
    }
}
