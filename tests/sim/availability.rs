//! Slow nodes, bursts and minority votes do not cost a lock or falsify a result.

use futures::{StreamExt, future::join_all, stream};
use quorumlock::{
    LockGuard, LockOptions, Locker, LockerBuilder,
    sim::{LinkFaults, SimClient, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    behaviours::{owner_on, timed},
    support::timing::MS,
};

const KEY: &str = "quorumlock:lock:r";

async fn connect(cluster: &SimCluster, builder: LockerBuilder) -> (SimClient, Locker) {
    let process = cluster.client();
    let locker = builder.new_fleet().sim_client(&process).connect().await.unwrap();
    (process, locker)
}

/// A single node would get a default timeout of 1 s, within which these tests' replies are not late.
fn impatient() -> LockerBuilder {
    Locker::builder().node_timeout(MS(200))
}

async fn client(cluster: &SimCluster) -> Locker {
    connect(cluster, Locker::builder()).await.1
}

fn set_round_trip(cluster: &SimCluster, process: &SimClient, ms: u64) {
    (0..cluster.len()).for_each(|node| process.set_link(node, LinkFaults::latency(ms / 2, ms / 2)));
}

/// Acquires "r" on the first two of three nodes. The holder stays queued on the third, whose key is free afterwards.
async fn hold_on_two(cluster: &SimCluster, locker: &Locker) -> LockGuard {
    cluster.set_key(2, KEY, Some("another"), Some(MS(5)));
    let guard = locker.acquire("r").await.unwrap();
    sleep(MS(10)).await;
    guard
}

#[tokio::test(start_paused = true)]
async fn slow_renewal_counts_from_its_own_request() {
    let cluster = SimCluster::new(3);
    let (process, locker) = connect(&cluster, Locker::builder()).await;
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
    let cluster = SimCluster::new(1);
    let (process, locker) = connect(&cluster, impatient().max_in_flight(16)).await;
    let guards =
        join_all((0..100).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await;
    set_round_trip(&cluster, &process, 250);
    sleep(MS(30_000)).await;
    assert_eq!(guards.iter().filter(|guard| guard.is_lost()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn slow_reply_still_reveals_a_loss() {
    let cluster = SimCluster::new(1);
    let (process, locker) = connect(&cluster, impatient()).await;
    let guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 250);
    cluster.delete_key(0, KEY);
    timeout(MS(3_600), guard.lost()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn slow_nodes_grant_a_waiting_acquire_and_other_errors_name_the_option() {
    let cluster = SimCluster::new(3);
    let (process, locker) = connect(&cluster, Locker::builder()).await;
    set_round_trip(&cluster, &process, 250);
    for _ in 0..20 {
        let error = locker.try_acquire("r").await.unwrap_err().to_string();
        assert!(error.contains("node_timeout"), "{error}");
        sleep(MS(70)).await;
    }
    assert!(!locker.acquire_fenced("r").await.unwrap().is_lost());
}

#[tokio::test(start_paused = true)]
async fn waiters_beyond_the_capacity_leave_room_for_other_callers() {
    let cluster = SimCluster::new(1);
    let holder = client(&cluster).await;
    let (process, locker) = connect(&cluster, Locker::builder().max_in_flight(8)).await;
    set_round_trip(&cluster, &process, 40);
    let acquire_all = async |locker: &Locker| -> Vec<LockGuard> {
        join_all((0..200).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await
    };
    let held = acquire_all(&holder).await;
    tokio::join!(acquire_all(&locker), async {
        for _ in 0..200 {
            drop(locker.try_acquire("other").await.unwrap());
        }
        drop(held);
    });
}

#[tokio::test(start_paused = true)]
async fn callers_of_one_lock_leave_room_for_another_lock() {
    for wait_ms in [0, 30_000] {
        let cluster = SimCluster::new(3);
        let builder = Locker::builder().max_in_flight(16).wait(MS(wait_ms));
        let (_, locker) = connect(&cluster, builder).await;
        let load = join_all((0..50).map(async |_| locker.acquire("r").await.map(drop)));
        let (load, other) = futures::future::join(load, locker.try_acquire("other")).await;
        assert!(other.is_ok(), "{other:?}");
        assert!(wait_ms == 0 || load.iter().all(Result::is_ok), "{load:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_is_sent_while_acquires_fill_the_capacity() {
    let cluster = SimCluster::new(1);
    let (process, locker) = connect(&cluster, impatient().max_in_flight(2)).await;
    let guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 150);
    sleep(MS(3_250)).await;
    join_all(["a", "b"].map(|name| locker.try_acquire(name))).await;
    timeout(MS(1_000), guard.at_risk()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn release_is_sent_while_acquires_fill_the_capacity() {
    let cluster = SimCluster::new(1);
    let (process, locker) = connect(&cluster, impatient().max_in_flight(2)).await;
    let guard = locker.acquire("r").await.unwrap();
    set_round_trip(&cluster, &process, 150);
    let load = join_all(["a", "b"].map(|name| locker.try_acquire(name)));
    futures::future::join(load, guard.release()).await.1.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_on_a_bare_majority_survives_a_restart_beside_a_standby() {
    let cluster = SimCluster::new(3);
    let (leader, standby) = (client(&cluster).await, client(&cluster).await);
    cluster.set_key(2, KEY, Some("another"), Some(MS(5)));
    let guard = leader.try_acquire("r").await.unwrap();
    sleep(MS(10)).await;
    cluster.crash(1);
    cluster.restart(1);
    standby.acquire("r").await.unwrap_err();
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn extend_repairs_a_node_that_refused_the_acquire() {
    let cluster = SimCluster::new(3);
    let (_, locker) = connect(&cluster, Locker::builder().without_renewal()).await;
    cluster.set_key(2, KEY, Some("another"), Some(MS(5)));
    let mut guard = locker.try_acquire("r").await.unwrap();
    sleep(MS(10)).await;
    guard.extend(MS(10_000)).await.unwrap();
    assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()));
}

#[tokio::test(start_paused = true)]
async fn holder_is_unknown_while_a_frozen_node_could_complete_a_majority() {
    let cluster = SimCluster::new(3);
    let locker = client(&cluster).await;
    let _guard = hold_on_two(&cluster, &locker).await;
    cluster.freeze(1);
    assert!(locker.holder("r").await.unwrap_err().is_no_quorum());
    assert_eq!(locker.holder("free").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn release_fails_after_a_clock_jump_let_another_client_in_and_out() {
    for (delay, is_frozen) in [(0, false), (1_000, false), (1_000, true)] {
        let cluster = SimCluster::new(3);
        let (first, second) = (client(&cluster).await, client(&cluster).await);
        let guard = hold_on_two(&cluster, &first).await;
        sleep(MS(delay)).await;
        cluster.jump_clock(1, 11_000);
        second.acquire("r").await.unwrap().release().await.unwrap();
        assert_eq!(owner_on(&cluster, 2), Some(guard.owner_id().to_string()));
        if is_frozen {
            cluster.freeze(1);
        }
        assert_eq!(guard.release().await.unwrap_err().is_lost(), !is_frozen);
    }
}

#[tokio::test(start_paused = true)]
async fn lock_granted_by_the_last_request_of_a_wait_is_not_handed_over_again() {
    let cluster = SimCluster::new(1);
    let (first, second) = (client(&cluster).await, client(&cluster).await);
    cluster.set_key(0, KEY, Some("another"), Some(MS(5_000)));
    let options = LockOptions::new().ttl(MS(1_000)).wait_timeout(MS(100));
    let first = first.with_options(options);
    let (guard, ()) = tokio::join!(first.acquire("r"), async {
        sleep(MS(50)).await;
        cluster.delete_key(0, KEY);
    });
    cluster.jump_clock(0, 1_500);
    second.acquire("r").await.unwrap().release().await.unwrap();
    assert!(guard.unwrap().release().await.unwrap_err().is_lost());
}

#[tokio::test(start_paused = true)]
async fn release_after_a_hand_over_succeeds_when_a_voter_crashes() {
    let cluster = SimCluster::new(3);
    let (process, first) = connect(&cluster, Locker::builder()).await;
    let second = client(&cluster).await;
    let held = first.acquire("r").await.unwrap();
    process.set_link(2, LinkFaults::latency(20, 20));
    let (guard, ()) = tokio::join!(second.acquire("r"), async {
        sleep(MS(50)).await;
        drop(held);
    });
    sleep(MS(500)).await;
    cluster.crash(0);
    guard.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn failing_and_expiring_waiters_do_not_flood_a_node() {
    for crashed in [0, 2] {
        let cluster = SimCluster::new(3);
        let builder = Locker::builder().max_in_flight(16).wait(MS(100));
        let (process, locker) = connect(&cluster, builder).await;
        (0..crashed).for_each(|node| cluster.crash(node));
        sleep(MS(10)).await;
        set_round_trip(&cluster, &process, 10);
        let burst = join_all((0..200).map(async |n| locker.acquire(&format!("r{n}")).await));
        tokio::join!(burst, async {
            for _ in 0..120 {
                assert!(
                    locker.nodes()[2].in_flight < 16,
                    "{crashed} crashed, at {:?}",
                    cluster.now()
                );
                sleep(MS(1)).await;
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn futures_that_are_not_polled_do_not_block_other_acquisitions() {
    let cluster = SimCluster::new(1);
    let (_, locker) = connect(&cluster, Locker::builder().max_in_flight(16)).await;
    let acquire = async |n: usize| locker.acquire(&format!("r{n}")).await.unwrap();
    let mut guards = stream::iter(0..50).map(acquire).buffer_unordered(20);
    while let Some(_guard) = guards.next().await {
        drop(timeout(MS(50), acquire(99)).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn late_refusal_does_not_end_a_lock_that_was_repaired_meanwhile() {
    let cluster = SimCluster::new(3);
    let (process, locker) = connect(&cluster, Locker::builder().ttl(MS(1_000))).await;
    let guard = locker.acquire("r").await.unwrap();
    // Node 1 restarts with the key and loses it shortly before its admission.
    cluster.set_persistence(1, quorumlock::sim::Persistence::Always);
    cluster.crash(1);
    cluster.restart(1);
    sleep(MS(900)).await;
    cluster.delete_key(1, KEY);
    cluster.set_key(2, KEY, Some("another"), Some(MS(5_000)));
    process.set_link(2, LinkFaults::latency(280, 280));
    sleep(MS(3_000)).await;
    assert!(!guard.is_lost());
}

#[tokio::test(start_paused = true)]
async fn renewal_on_a_replaced_connection_outlasts_a_slow_reconnect() {
    for batch_size in [1, 8] {
        let cluster = SimCluster::new(1);
        cluster.send_together(batch_size);
        // The simulated handshake kills the old connection at once; a real one takes several round trips.
        cluster.allow_client_kill(0, false);
        let (process, locker) = connect(&cluster, Locker::builder()).await;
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
async fn probes_do_not_keep_a_slow_node_unresponsive() {
    let cluster = SimCluster::new(1);
    let (process, locker) = connect(&cluster, impatient()).await;
    set_round_trip(&cluster, &process, 600);
    assert!(!locker.acquire("r").await.unwrap().is_lost());
}

#[tokio::test(start_paused = true)]
async fn waiters_that_poll_together_leave_room_for_other_callers() {
    let cluster = SimCluster::new(1);
    let (process, locker) = connect(&cluster, Locker::builder().max_in_flight(16)).await;
    set_round_trip(&cluster, &process, 20);
    // All waiters poll when these keys expire.
    let waiters = join_all((0..100).map(async |n| {
        cluster.set_key(0, &format!("{KEY}{n}"), Some("another"), Some(MS(1_000)));
        locker.acquire(&format!("r{n}")).await.unwrap()
    }));
    tokio::join!(waiters, async {
        for _ in 0..1_500 {
            assert!(locker.nodes()[0].in_flight < 16);
            sleep(MS(1)).await;
        }
    });
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_only_node_while_it_is_blocked() {
    let cluster = SimCluster::new(1);
    let locker = client(&cluster).await;
    let (released, mut extended) =
        (locker.acquire("a").await.unwrap(), locker.acquire("b").await.unwrap());
    cluster.freeze(0);
    let late = async {
        sleep(MS(300)).await;
        locker.try_acquire("late").await
    };
    let unblock = async {
        sleep(MS(500)).await;
        cluster.thaw(0);
    };
    let (first, late, holder, released, extended, ()) = tokio::join!(
        locker.try_acquire_fenced("first"),
        late,
        locker.holder("b"),
        released.release(),
        extended.extend(MS(10_000)),
        unblock
    );
    assert!(first.is_ok() && late.is_ok() && holder.unwrap().is_some());
    released.unwrap();
    extended.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_on_the_only_node_survives_any_stall_below_half_the_ttl() {
    for ttl in [2_000, 5_000, 10_000, 30_000] {
        for (phase, is_partition) in (0..20).flat_map(|phase| [(phase, false), (phase, true)]) {
            let cluster = SimCluster::new(1);
            let (process, locker) = connect(&cluster, Locker::builder().ttl(MS(ttl))).await;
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
