//! Waiter ordering, latency and request counts, in virtual time.
//!
//! Messages take 1 ms one way.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{
    LockGuard, LockOptions, Locker,
    sim::{LinkFaults, SimClient, SimCluster},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    fixture::{new_cluster, new_fleet, process_with, seeded_cluster, timed},
    support::timing::MS,
};

const ROUND_TRIP: Duration = Duration::from_millis(2);
/// The longest polling interval plus the time to acquire.
const CAP: Duration = Duration::from_millis(2_010);
const KEY: &str = "quorumlock:lock:r";
/// Long enough that no renewal occurs during a test.
const LONG: Duration = Duration::from_mins(1);

async fn process(cluster: &SimCluster) -> (SimClient, Locker) {
    process_with(cluster, new_fleet().max_ttl(LONG)).await
}

async fn connect(cluster: &SimCluster) -> Locker {
    process(cluster).await.1
}

async fn hold(locker: &Locker) -> LockGuard {
    locker.with_options(LockOptions::new().ttl(LONG)).acquire("r").await.unwrap()
}

fn wait(locker: &Locker) -> JoinHandle<(LockGuard, Instant)> {
    let locker = locker.clone();
    tokio::spawn(async move { (hold(&locker).await, Instant::now()) })
}

/// Starts waiters in one process that release immediately, and returns their acquisition order.
async fn pass_on(locker: &Locker, held: LockGuard, waiters: usize) -> Vec<usize> {
    let got_in = Arc::new(Mutex::new(Vec::new()));
    let tasks: Vec<_> = (0..waiters)
        .map(|number| {
            let (locker, got_in) = (locker.clone(), Arc::clone(&got_in));
            tokio::spawn(async move {
                let options = LockOptions::new().wait_timeout(Duration::from_mins(10));
                let guard = locker.with_options(options).acquire("r").await.unwrap();
                got_in.lock().unwrap().push(number);
                guard.release().await.unwrap();
            })
        })
        .collect();
    sleep(MS(100)).await;
    held.release().await.unwrap();
    for task in tasks {
        task.await.unwrap();
    }
    got_in.lock().unwrap().clone()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn local_waiters_acquire_in_order_at_constant_cost() {
    let mut costs = Vec::new();
    for waiters in [1, 1_000] {
        let cluster = new_cluster(3);
        let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
        let held = hold(&holder).await;
        let before = cluster.operations();
        let (order, took) = timed(pass_on(&waiter, held, waiters)).await;
        assert_eq!(order, (0..waiters).collect::<Vec<_>>());
        assert!(took < Duration::from_secs(10), "{took:?}");
        costs.push((cluster.operations() - before) / waiters as u64);
    }
    assert!(costs[1] <= costs[0], "operations per waiter, for one waiter and for many: {costs:?}");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_holds_the_lock_a_round_trip_after_its_release() {
    let cluster = new_cluster(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let held = hold(&holder).await;
    let waiting = wait(&waiter);
    sleep(MS(1_000)).await;
    let released = Instant::now();
    held.release().await.unwrap();
    let (_guard, got_in) = waiting.await.unwrap();
    // One trip for the release and one for the hand-off notification.
    assert_eq!(got_in - released, ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn missed_notification_costs_at_most_one_poll_interval() {
    for reset in [false, true] {
        let cluster = new_cluster(3);
        let ((_, holder), (client, waiter)) = (process(&cluster).await, process(&cluster).await);
        let held = hold(&holder).await;
        let waiting = wait(&waiter);
        sleep(MS(1_000)).await;
        let released = Instant::now();
        for node in 0..3 {
            if reset {
                client.reset_link(node);
            } else {
                let mut deaf = LinkFaults::default();
                deaf.lose_reply = 100;
                client.set_link(node, deaf);
            }
        }
        held.release().await.unwrap();
        (0..3).for_each(|node| client.set_link(node, LinkFaults::default()));
        let (_guard, got_in) = waiting.await.unwrap();
        let took = got_in - released;
        assert!(took > ROUND_TRIP, "the notification was not lost: {took:?}");
        assert!(took <= CAP, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_retries_when_a_dead_holders_quorum_expires() {
    let cluster = new_cluster(3);
    let ((dead, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let ttl = MS(1_000);
    let held = holder.with_options(LockOptions::new().ttl(ttl)).acquire("r").await.unwrap();
    let acquired = Instant::now();
    dead.kill();
    let before = cluster.operations();
    let (_guard, got_in) = wait(&waiter).await.unwrap();
    let took = got_in - acquired;
    assert!(took >= ttl - ROUND_TRIP, "{took:?}");
    assert!(took <= ttl + ttl / 4 + 2 * ROUND_TRIP, "{took:?}");
    assert!(cluster.operations() - before < 12, "{} operations", cluster.operations() - before);
    drop(held);
}

#[tokio::test(start_paused = true)]
async fn leftover_key_on_one_node_blocks_no_waiter() {
    let ttl = MS(5_000);
    for (node, waiters, dies) in (0..3).flat_map(|n| [(n, 1, false), (n, 1, true), (n, 3, true)]) {
        let cluster = new_cluster(3);
        cluster.set_key(node, KEY, Some("left over"), None);
        let (client, holder) = process(&cluster).await;
        let held = holder.with_options(LockOptions::new().ttl(ttl)).acquire("r").await.unwrap();
        let mut waiting = Vec::new();
        for _ in 0..waiters {
            waiting.push(wait(&connect(&cluster).await));
        }
        sleep(MS(1_000)).await;
        let ended = Instant::now();
        // A dead holder's keys expire without a hand-off.
        let most = if dies { ttl + 2 * CAP } else { CAP };
        if dies {
            client.kill();
        } else {
            held.release().await.unwrap();
        }
        let first = futures::future::select_all(waiting).await.0.unwrap().1 - ended;
        assert!(first <= most, "{waiters} at {node}, dead: {dies}: {first:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn long_wait_polls_infrequently() {
    let cluster = new_cluster(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let _held = hold(&holder).await;
    let waiting = wait(&waiter);
    sleep(MS(1_900)).await;
    let before = cluster.operations();
    sleep(MS(17_500)).await;
    // Each node is polled every 1.6 to 2 s.
    assert!(
        cluster.operations() - before <= 3 * 11,
        "{} operations",
        cluster.operations() - before
    );
    waiting.abort();
}

#[tokio::test(start_paused = true)]
async fn waiters_with_split_votes_do_not_leave_the_lock_idle() {
    let cluster = new_cluster(3);
    let waiters = [process(&cluster).await, process(&cluster).await];
    // Each waiter reaches one of the two remaining nodes first.
    cluster.crash(2);
    for (far_node, (client, _)) in waiters.iter().enumerate() {
        client.set_link(far_node, LinkFaults::latency(20, 20));
    }

    let turns = waiters.iter().map(|(_, locker)| async {
        locker.acquire("r").await.unwrap().release().await.unwrap();
    });
    tokio::time::timeout(MS(1_000), futures::future::join_all(turns)).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_time_waiters_do_not_leave_the_lock_idle() {
    let cluster = seeded_cluster(5, 7);
    let mut clients = Vec::new();
    for _ in 0..20 {
        let (client, locker) = process(&cluster).await;
        (0..5).for_each(|node| client.set_link(node, LinkFaults::latency(1, 2)));
        clients.push(locker);
    }
    let mut longest = Duration::ZERO;
    for round in 0..200 {
        let (started, name) = (Instant::now(), format!("r{round}"));
        let come = clients.iter().map(|locker| async {
            let guard = locker.acquire(&name).await.unwrap();
            let waited = started.elapsed();
            sleep(MS(1)).await;
            guard.release().await.unwrap();
            waited
        });
        let waited = futures::future::join_all(come).await;
        longest = waited.into_iter().fold(longest, Duration::max);
    }
    assert!(longest < MS(1_000), "{longest:?}");
}

/// Acquires and releases in a loop, and returns the longest wait.
async fn turns(
    number: usize,
    locker: Locker,
    count: usize,
    had: Arc<Mutex<Vec<usize>>>,
) -> Duration {
    let mut longest = Duration::ZERO;
    for _ in 0..count {
        let started = Instant::now();
        let guard = locker.acquire("r").await.unwrap();
        longest = longest.max(started.elapsed());
        had.lock().unwrap().push(number);
        sleep(MS(1)).await;
        guard.release().await.unwrap();
    }
    longest
}

/// Checks that `other` gets the lock while `greedy` reacquires it continuously.
async fn gets_in_beside(greedy: Locker, other: &Locker, is_dropped: bool) {
    let greedy = tokio::spawn(async move {
        loop {
            let guard = greedy.acquire("r").await.unwrap();
            sleep(MS(10)).await;
            if is_dropped {
                drop(guard);
            } else {
                guard.release().await.unwrap();
            }
        }
    });
    sleep(MS(100)).await;
    for turn in 0..20 {
        let started = Instant::now();
        let guard = hold(other).await;
        let took = started.elapsed();
        assert!(took < MS(100), "{took:?} in turn {turn}, dropped: {is_dropped}");
        guard.release().await.unwrap();
        sleep(MS(turn * 30)).await;
    }
    greedy.abort();
}

#[tokio::test(start_paused = true)]
async fn low_latency_client_does_not_starve_others() {
    for is_dropped in [false, true] {
        let cluster = seeded_cluster(5, 1);
        let ((_, near), (client, far)) = (process(&cluster).await, process(&cluster).await);
        (0..5).for_each(|node| client.set_link(node, LinkFaults::latency(4, 5)));
        gets_in_beside(near, &far, is_dropped).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn acquire_takes_one_round_trip_after_contention_ends() {
    for is_dropped in [false, true] {
        let cluster = new_cluster(5);
        let ((_, one), (_, other)) = (process(&cluster).await, process(&cluster).await);
        let had = Arc::new(Mutex::new(Vec::new()));
        let both = [(0, one.clone()), (1, other)];
        let contend = both.map(|(number, locker)| turns(number, locker, 50, Arc::clone(&had)));
        futures::future::join_all(contend).await;
        let mut took = Vec::new();
        for _ in 0..1_100 {
            let started = Instant::now();
            let guard = one.acquire("r").await.unwrap();
            took.push(started.elapsed());
            if is_dropped {
                drop(guard);
            } else {
                guard.release().await.unwrap();
            }
        }
        assert!(took[1_000..].iter().all(|took| *took == ROUND_TRIP), "{is_dropped}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn contenders_alternate_with_one_request_and_release_per_turn() {
    let cluster = new_cluster(5);
    let had = Arc::new(Mutex::new(Vec::new()));
    let mut processes = Vec::new();
    for number in 0..5 {
        let (_, locker) = process(&cluster).await;
        processes.push(tokio::spawn(turns(number, locker, 200, Arc::clone(&had))));
    }
    let turns_by_now = || had.lock().unwrap().len();
    while turns_by_now() < 100 {
        sleep(MS(1)).await;
    }
    let (before, turns_before) = (cluster.operations(), turns_by_now());
    while turns_by_now() < 900 {
        sleep(MS(1)).await;
    }
    let (asked, turns) = (cluster.operations() - before, turns_by_now() - turns_before);
    assert!(
        asked * 10 <= 2 * 5 * 10 * turns as u64 * 21 / 20,
        "{asked} operations in {turns} turns"
    );
    for process in processes {
        process.await.unwrap();
    }
    let order = had.lock().unwrap()[100..900].to_vec();
    let round = &order[..5];
    assert!(order.iter().zip(round.iter().cycle()).all(|(had, next)| had == next), "{order:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn intermittent_contenders_are_not_delayed() {
    // A turn takes 5 ms, so some pauses are shorter than a full rotation and some are longer.
    let many = [1, 5, 10, 20, 30, 40, 60].map(|pause| (8, pause));
    let few = [6, 8, 10, 12, 14, 16, 18].map(|pause| (3, pause));
    for (count, pause) in many.into_iter().chain(few) {
        let cluster = seeded_cluster(5, pause);
        let mut processes = Vec::new();
        for _ in 0..count {
            let (_, locker) = process(&cluster).await;
            processes.push(async move {
                let mut longest = Duration::ZERO;
                for _ in 0..crate::support::seeds::short_or_long(25, 100) {
                    let started = Instant::now();
                    let guard = locker.acquire("r").await.unwrap();
                    longest = longest.max(started.elapsed());
                    sleep(MS(1)).await;
                    guard.release().await.unwrap();
                    sleep(MS(pause)).await;
                }
                longest
            });
        }
        let longest = futures::future::join_all(processes).await.into_iter().max().unwrap();
        assert!(longest <= MS(250), "{longest:?}: {count} with pauses of {pause} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn last_waiter_acquires_after_earlier_waiters_leave() {
    for seed in 0..30 {
        let cluster = seeded_cluster(5, seed);
        let (_, first) = process(&cluster).await;
        let held = hold(&first).await;
        // These clients stay connected, and remain subscribed for a while.
        let others = [connect(&cluster).await, connect(&cluster).await];
        let waiting: Vec<_> = others.iter().map(wait).collect();
        sleep(MS(100)).await;
        held.release().await.unwrap();
        let (got_in, _, behind) = futures::future::select_all(waiting).await;
        for behind in behind {
            behind.abort();
        }
        let newcomer = wait(&connect(&cluster).await);
        sleep(MS(40)).await;
        let released = Instant::now();
        got_in.unwrap().0.release().await.unwrap();
        let took = newcomer.await.unwrap().1 - released;
        assert!(took < MS(100), "{took:?} with seed {seed}");
    }
}

// A request from a closed connection can still be executed, and would offer a vote that its owner
// has gained since.
#[tokio::test(start_paused = true)]
async fn request_read_late_does_not_hand_off_a_held_lock() {
    for may_kill in [true, false] {
        let cluster = new_cluster(1);
        cluster.allow_client_kill(0, may_kill);
        let (_, holder) = process(&cluster).await;
        let held = hold(&holder).await;
        let (client, first) = process(&cluster).await;
        let first = wait(&first);
        // The waiter's next request is delayed, and its connection is reset in the meantime.
        sleep(MS(1_300)).await;
        client.set_link(0, LinkFaults::latency(1_000, 1_000));
        sleep(MS(750)).await;
        client.set_link(0, LinkFaults::default());
        client.reset_link(0);
        sleep(MS(200)).await;
        held.release().await.unwrap();
        sleep(MS(300)).await;
        assert!(first.is_finished(), "{may_kill}");
        // By the node's clock, the second waiter arrived first.
        cluster.jump_clock(0, -10_000);
        let second = wait(&connect(&cluster).await);
        sleep(MS(2_000)).await;
        assert!(!second.is_finished(), "{may_kill}");
        second.abort();
    }
}

// Two other nodes granted the lock. The holder must not count a vote from the first node that a
// stale request could offer to a waiter.
#[tokio::test(start_paused = true)]
async fn request_read_late_does_not_hand_off_a_renewed_lock() {
    for (may_kill, still_waits) in [(true, false), (false, false), (false, true)] {
        let cluster = new_cluster(3);
        cluster.allow_client_kill(0, may_kill);
        let held = hold(&connect(&cluster).await).await;
        let (client, first) = process(&cluster).await;
        let options = LockOptions::new().ttl(MS(1_000));
        let first =
            tokio::spawn(async move { first.with_options(options).acquire("r").await.unwrap() });
        // The next request to the first node is delayed, and the connection is reset in the
        // meantime.
        sleep(MS(700)).await;
        client.set_link(0, LinkFaults::latency(6_000, 6_000));
        sleep(MS(350)).await;
        client.set_link(0, LinkFaults::default());
        if still_waits {
            // A waiter changes its owner ID, which makes the delayed request harmless.
            client.reset_link(0);
            sleep(MS(200)).await;
        }
        held.release().await.unwrap();
        let first = first.await.unwrap();
        client.reset_link(0);
        // By the nodes' clocks the second waiter came before the holder.
        (0..3).for_each(|node| cluster.jump_clock(node, -1_500));
        let second = wait(&connect(&cluster).await);
        sleep(MS(1_000)).await;
        assert!(!first.is_lost() && !second.is_finished(), "{may_kill}");
        let mut cut = LinkFaults::default();
        (cut.block_requests, cut.block_replies) = (true, true);
        client.set_link(2, cut);
        for _ in 0..800 {
            sleep(MS(10)).await;
            assert!(first.is_lost() || !second.is_finished(), "two holders: {may_kill}");
        }
        assert_eq!(first.is_lost(), !may_kill && !still_waits);
        second.abort();
    }
}

// The node rejects a request because its scripts were flushed. Resending it after a later request
// would offer the vote that the later one obtained.
#[tokio::test(start_paused = true)]
async fn resent_request_does_not_hand_off_a_held_lock() {
    let mut has_acquired = false;
    // The timing of the penultimate request is random. The last request either also waits for the
    // scripts or finds them loaded by another client.
    for (end, are_loaded) in (800..1_050).step_by(10).flat_map(|end| [(end, false), (end, true)]) {
        let cluster = new_cluster(1);
        let held = hold(&connect(&cluster).await).await;
        let second = wait(&connect(&cluster).await);
        sleep(MS(10)).await;
        let client = cluster.client();
        let first = Locker::builder().new_fleet().node_timeout(MS(800)).sim_client(&client);
        let first = first.connect().await.unwrap();
        client.set_link(0, LinkFaults::latency(40, 40));
        let options = LockOptions::new().ttl(MS(1_000)).wait_timeout(MS(end));
        let (waiter, other) = (first.clone(), first);
        let first = tokio::spawn(async move { waiter.with_options(options).acquire("r").await });
        if are_loaded {
            sleep(MS(end - 5)).await;
            cluster.flush_scripts(0);
            sleep(MS(40)).await;
            cluster.delete_key(0, KEY);
            drop(process(&cluster).await);
        } else {
            sleep(MS(end - 90)).await;
            let other = tokio::spawn(async move { other.try_acquire("other").await.map(drop) });
            sleep(MS(30)).await;
            cluster.flush_scripts(0);
            // The inspection that reloads the scripts takes five round trips.
            sleep(MS(485)).await;
            cluster.delete_key(0, KEY);
            other.await.unwrap().unwrap();
        }
        let first = first.await.unwrap();
        sleep(MS(200)).await;
        let has_it = first.as_ref().is_ok_and(|guard| !guard.is_lost());
        assert!(!has_it || !second.is_finished(), "two holders: {end}, {are_loaded}");
        has_acquired |= has_it;
        second.abort();
        drop(held);
    }
    assert!(has_acquired, "no round tested exclusion");
}

#[tokio::test(start_paused = true)]
async fn late_notification_grants_only_the_remaining_validity() {
    let cluster = new_cluster(3);
    let ((_, holder), (client, waiter)) = (process(&cluster).await, process(&cluster).await);
    let held = hold(&holder).await;
    let ttl = MS(1_000);
    let options = LockOptions::new().ttl(ttl).without_renewal();
    let waiting =
        tokio::spawn(async move { waiter.with_options(options).acquire("r").await.unwrap() });
    sleep(MS(100)).await;
    for node in 0..3 {
        let mut late = LinkFaults::default();
        late.block_replies = true;
        client.set_link(node, late);
    }
    let released = Instant::now();
    held.release().await.unwrap();
    sleep(MS(600)).await;
    (0..3).for_each(|node| client.set_link(node, LinkFaults::default()));
    let guard = waiting.await.unwrap();
    assert!(guard.remaining() > Duration::ZERO && released.elapsed() + guard.remaining() <= ttl);
}

// The first waiter releases all its votes during the outage, but still precedes the second.
#[tokio::test(start_paused = true)]
async fn waiter_keeps_its_position_through_a_quorum_outage() {
    let cluster = new_cluster(3);
    let (_, holder) = process(&cluster).await;
    let held = hold(&holder).await;
    let (client, first) = process(&cluster).await;
    let first = wait(&first);
    sleep(MS(100)).await;
    let second = wait(&connect(&cluster).await);
    for node in [0, 1] {
        client.set_link(node, LinkFaults::partitioned());
        client.reset_link(node);
    }
    sleep(Duration::from_secs(8)).await;
    (0..2).for_each(|node| client.set_link(node, LinkFaults::default()));
    sleep(MS(1_500)).await;
    held.release().await.unwrap();
    sleep(MS(100)).await;
    assert!(first.is_finished() && !second.is_finished());
    second.abort();
}

#[tokio::test(start_paused = true)]
async fn dead_waiters_cost_nothing_and_paused_waiters_one_ttl() {
    for is_killed in [true, false] {
        let cluster = new_cluster(3);
        let (_, holder) = process(&cluster).await;
        let ttl = MS(8_000);
        let held = hold(&holder).await;
        let mut gone = Vec::new();
        for _ in 0..10 {
            let (client, locker) = process(&cluster).await;
            let waits = async move {
                locker
                    .with_options(LockOptions::new().ttl(ttl))
                    .acquire("r")
                    .await
                    .map(std::mem::forget)
            };
            gone.push((client.clone(), tokio::spawn(async move { client.run(waits).await })));
        }
        sleep(MS(100)).await;
        let waiting = wait(&connect(&cluster).await);
        sleep(MS(100)).await;
        for (client, _) in &gone {
            if is_killed { client.kill() } else { client.pause() }
        }
        sleep(MS(10)).await;
        let released = Instant::now();
        held.release().await.unwrap();
        let took = waiting.await.unwrap().1 - released;
        let most = if is_killed { 2 * ROUND_TRIP } else { ttl + CAP };
        assert!(took <= most, "killed: {is_killed}, {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_caller_does_not_overtake_waiters() {
    let cluster = new_cluster(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let (_, newcomer) = process(&cluster).await;
    for _ in 0..20 {
        let held = hold(&holder).await;
        let waiting = wait(&waiter);
        sleep(MS(50)).await;
        let release = tokio::spawn(held.release());
        // During the hand-off, and shortly after it.
        assert!(newcomer.try_acquire("r").await.is_err());
        release.await.unwrap().unwrap();
        drop(waiting.await.unwrap());
        sleep(MS(10)).await;
        newcomer.try_acquire("r").await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn current_holder_can_be_queried() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    let builder = Locker::builder().new_fleet().max_ttl(LONG).sim_client(&client).identity("pod-7");
    let (holder, (other, asks)) = (builder.connect().await.unwrap(), process(&cluster).await);
    assert_eq!(asks.holder("r").await.unwrap(), None);
    let held = hold(&holder).await;
    let found = asks.holder("r").await.unwrap().unwrap();
    assert_eq!(found.identity(), "pod-7");
    assert!(found.remaining() <= LONG && found.remaining() > LONG - MS(100));
    (0..2).for_each(|node| other.set_link(node, LinkFaults::partitioned()));
    assert!(asks.holder("r").await.unwrap_err().is_no_quorum());
    (0..2).for_each(|node| other.set_link(node, LinkFaults::default()));
    held.release().await.unwrap();
    assert_eq!(asks.holder("r").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn shutdown_fails_waiters_immediately() {
    let cluster = new_cluster(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let _held = hold(&holder).await;
    let wait = |locker: Locker| tokio::spawn(async move { locker.acquire("r").await });
    let waiting: Vec<_> = (0..3).map(|_| wait(waiter.clone())).collect();
    sleep(MS(1_000)).await;
    let started = Instant::now();
    waiter.shutdown().await;
    for task in waiting {
        let error = task.await.unwrap().unwrap_err();
        assert_eq!(error, quorumlock::AcquireError::ShutDown);
    }
    assert!(started.elapsed() < MS(50), "{:?}", started.elapsed());
}
