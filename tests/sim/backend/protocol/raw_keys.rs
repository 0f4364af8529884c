//! Raw lock keys: validation, polling, fairness and repair.

use std::{assert_matches, cell::Cell};

use futures::future::join_all;
use quorumlock::{
    AcquireError, LockOptions, Locker, LockerBuilder, OptionsError, RawKeyError,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{new_cluster, timed},
    logs::Logs,
    support::timing::MS,
};

fn builder(cluster: &SimCluster) -> LockerBuilder {
    Locker::builder().new_fleet().wait_timeout(MS(600_000)).sim(cluster)
}

async fn raw(cluster: &SimCluster) -> Locker {
    builder(cluster).raw_lock_keys().connect().await.unwrap()
}

async fn raw_with_latency(cluster: &SimCluster, ms: u64) -> Locker {
    let process = cluster.client();
    let locker = builder(cluster).sim_client(&process).raw_lock_keys().connect().await.unwrap();
    (0..cluster.len()).for_each(|node| process.set_link(node, LinkFaults::latency(ms, ms)));
    locker
}

#[tokio::test(start_paused = true)]
async fn empty_prefix_warns_and_is_refused_with_raw_keys() {
    let (cluster, warnings) = (new_cluster(1), Logs::default());
    let _default = warnings.capture_warnings();
    raw(&cluster).await;
    let error =
        builder(&cluster).key_prefix("").raw_lock_keys().connect_lazy().unwrap_err().to_string();
    assert_eq!(error, "raw_lock_keys requires a non-empty key_prefix");
    assert!(warnings.messages().is_empty());
    builder(&cluster).key_prefix("").connect().await.unwrap();
    assert!(warnings.messages()[0].contains("key_prefix is empty"));
}

#[tokio::test(start_paused = true)]
async fn metadata_keys_are_refused_as_raw_names() {
    let cluster = new_cluster(1);
    let locker = raw(&cluster).await;
    for key in
        "marker max waited lock:a wait:a raw-wait:a fence:a done:a started:a job:a:b".split(' ')
    {
        let name = format!("quorumlock:{key}");
        let refused: AcquireError =
            OptionsError::from(RawKeyError::Reserved { name: name.clone() }).into();
        assert_eq!(locker.try_acquire(&name).await.unwrap_err(), refused);
        assert_eq!(locker.holder(&name).await.unwrap_err(), refused);
    }
    for name in ["max", "lock:a", "quorumlock:maximum", "quorumlock:orders:1"] {
        let _guard = locker.acquire_fenced(name).await.unwrap();
        assert!(cluster.keys(0).contains_key(name));
    }
    assert_eq!(locker.holders_with_prefix("quorumlock:f").await, Ok(vec![]));
}

#[tokio::test(start_paused = true)]
async fn foreign_release_is_noticed_within_250_ms() {
    for (nodes, held_ms) in
        [1, 3].into_iter().flat_map(|nodes| [5, 90, 700, 9_000].map(|ms| (nodes, ms)))
    {
        let cluster = new_cluster(nodes);
        let locker = raw(&cluster).await;
        (0..nodes).for_each(|node| cluster.set_key(node, "r", Some("foreign"), None));
        let mut waiter = Box::pin(locker.acquire_fenced("r"));
        timeout(MS(held_ms), &mut waiter).await.unwrap_err();
        (0..nodes).for_each(|node| cluster.delete_key(node, "r"));
        let _guard = timeout(MS(250), waiter).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn busy_raw_clients_leave_turns_for_pollers() {
    for (clients, tasks, hold_ms) in [(1, 1, 5), (1, 1, 300), (1, 8, 5), (1, 2, 50), (3, 2, 5)] {
        let cluster = new_cluster(1);
        let lockers = join_all((0..clients).map(|_| raw(&cluster))).await;
        let turns: Vec<Cell<u32>> = vec![Cell::new(0); clients * tasks];
        let ours =
            join_all(turns.iter().zip(lockers.iter().cycle()).map(async |(turns, locker)| {
                while let Ok(_guard) = locker.acquire("r").await {
                    turns.set(turns.get() + 1);
                    sleep(MS(hold_ms)).await;
                }
            }));
        let mut foreign: u32 = 0;
        let polls = async {
            for poll in 0..100 {
                sleep(MS(97 + poll % 7)).await;
                foreign += u32::from(!cluster.keys(0).contains_key("r"));
            }
        };
        tokio::select! { biased; () = polls => {}, _ = ours => panic!("an acquisition failed") }
        assert!(
            foreign >= 15 && turns.iter().all(|turns| turns.get() >= 10),
            "{foreign} against {turns:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn raw_cooldown_never_refuses_a_free_lock() {
    let locker = raw(&new_cluster(3)).await;
    for wait_ms in [0, 20, 0] {
        let (guard, took) =
            timed(locker.with_options(LockOptions::new().wait_timeout(MS(wait_ms))).acquire("r"))
                .await;
        assert!(guard.is_ok() && took < MS(50), "{guard:?} after {took:?}");
        sleep(MS(1_000)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn raw_waiters_do_not_delay_other_locks() {
    let cluster = new_cluster(1);
    let locker = builder(&cluster).raw_lock_keys().max_in_flight(8).connect().await.unwrap();
    cluster.set_key(0, "r", Some("foreign"), None);
    let waiter = locker.with_options(LockOptions::new().wait_timeout(MS(2_000)));
    let waiters = join_all((0..100).map(|_| waiter.acquire("r")));
    let other = async {
        sleep(MS(1_000)).await;
        timeout(MS(50), locker.acquire("other")).await.unwrap().unwrap()
    };
    for result in tokio::join!(waiters, other).0 {
        assert_matches!(result, Err(AcquireError::Contended(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn raw_waiter_adapts_to_slow_nodes() {
    let locker = raw_with_latency(&new_cluster(3), 150).await;
    let _guard = locker.acquire_fenced("r").await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn raw_lock_with_waiters_survives_a_rolling_restart() {
    let cluster = new_cluster(3);
    let guard = raw(&cluster).await.acquire("r").await.unwrap();
    // Distant waiters occupy a free node almost continuously, so the holder needs a reservation.
    let distant = raw_with_latency(&cluster, 80).await;
    let mut waiters = Box::pin(join_all((0..16).map(|_| distant.acquire("r"))));
    let mut was_reserved = false;
    for node in 0..3 {
        cluster.crash(node);
        // The holder's vote must expire, or it would reclaim the node.
        timeout(MS(11_000), &mut waiters).await.unwrap_err();
        cluster.restart(node);
        for _ in 0..22 {
            timeout(MS(1_000), &mut waiters).await.unwrap_err();
            was_reserved |= cluster.keys(node).get("r").is_some_and(|value| value.starts_with('!'));
        }
        assert!(cluster.keys(node)["r"].starts_with(&guard.owner_id().to_string()));
    }
    assert!(was_reserved);
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn tokens_increase_across_raw_and_prefixed_keys() {
    let cluster = new_cluster(3);
    let lockers = [raw(&cluster).await, builder(&cluster).connect().await.unwrap()];
    let mut last: u64 = 0;
    for locker in lockers.iter().cycle().take(6) {
        let guard = locker.acquire_fenced("r").await.unwrap();
        assert!(guard.token().get() > last);
        last = guard.token().get();
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn detached_raw_key_stays_until_it_is_resumed_or_expires() {
    let cluster = new_cluster(1);
    let (first, second) = (raw(&cluster).await, raw(&cluster).await);
    let ticket = first.acquire("r").await.unwrap().detach(MS(30_000)).await.unwrap();
    drop(second.resume(&ticket).await.unwrap().detach(MS(30_000)).await.unwrap());
    sleep(MS(29_000)).await;
    assert!(cluster.keys(0).contains_key("r"));
    assert!(first.try_acquire("r").await.unwrap_err().is_contended());
    sleep(MS(2_000)).await;
    first.try_acquire("r").await.unwrap().release().await.unwrap();
}
