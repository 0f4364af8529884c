//! Waiting in virtual time: in which order, and what it costs, to the millisecond.
//!
//! Messages take 1 ms one way.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{
    LockGuard, LockOptions, Redlock,
    sim::{LinkFaults, SimClient, SimCluster},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

const MS: fn(u64) -> Duration = Duration::from_millis;
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// At the latest then a waiter asks again, and then has it.
const CAP: Duration = Duration::from_millis(2_010);
const KEY: &str = "quorumlock:lock:r";
/// So long that nothing is renewed during a test.
const LONG: Duration = Duration::from_secs(60);

async fn process(cluster: &SimCluster) -> (SimClient, Redlock) {
    let client = cluster.client();
    let redlock = Redlock::builder().new_fleet().sim_client(&client).connect().await.unwrap();
    (client, redlock)
}

async fn hold(redlock: &Redlock) -> LockGuard {
    redlock.acquire_with("r", LockOptions::new().ttl(LONG)).await.unwrap()
}

fn wait(redlock: &Redlock) -> JoinHandle<(LockGuard, Instant)> {
    let redlock = redlock.clone();
    tokio::spawn(async move { (hold(&redlock).await, Instant::now()) })
}

/// Many who wait in one process, and release as soon as they got in. The order in which they did.
async fn pass_on(redlock: &Redlock, held: LockGuard, waiters: usize) -> Vec<usize> {
    let got_in = Arc::new(Mutex::new(Vec::new()));
    let tasks: Vec<_> = (0..waiters)
        .map(|number| {
            let (redlock, got_in) = (redlock.clone(), Arc::clone(&got_in));
            tokio::spawn(async move {
                let options = LockOptions::new().wait_timeout(Duration::from_secs(600));
                let guard = redlock.acquire_with("r", options).await.unwrap();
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

// Field case 43.
#[tokio::test(start_paused = true)]
async fn a_thousand_who_wait_in_one_process_get_in_by_arrival_at_the_cost_of_one_each() {
    let mut costs = Vec::new();
    for waiters in [1, 1_000] {
        let cluster = SimCluster::new(3);
        let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
        let held = hold(&holder).await;
        let before = cluster.operations();
        let order = pass_on(&waiter, held, waiters).await;
        assert_eq!(order, (0..waiters).collect::<Vec<_>>());
        costs.push((cluster.operations() - before) / waiters as u64);
    }
    assert!(costs[1] <= costs[0], "{costs:?} operations for each of one and of many");
}

#[tokio::test(start_paused = true)]
async fn a_waiter_holds_the_lock_a_round_trip_after_its_release() {
    let cluster = SimCluster::new(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let held = hold(&holder).await;
    let waiting = wait(&waiter);
    sleep(MS(1_000)).await;
    let released = Instant::now();
    held.release().await.unwrap();
    let (_guard, got_in) = waiting.await.unwrap();
    // The release, and what the nodes tell the next.
    assert_eq!(got_in - released, ROUND_TRIP);
}

// Field case 26: what was not heard costs time, and never the lock.
#[tokio::test(start_paused = true)]
async fn a_vote_that_was_not_heard_of_costs_at_most_the_cap() {
    for reset in [false, true] {
        let cluster = SimCluster::new(3);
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
        assert!(took > ROUND_TRIP, "it was heard: {took:?}");
        assert!(took <= CAP, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_who_waits_for_a_dead_client_tries_when_a_quorum_is_free() {
    let cluster = SimCluster::new(3);
    let ((dead, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let ttl = MS(1_000);
    let held = holder.acquire_with("r", LockOptions::new().ttl(ttl)).await.unwrap();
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
async fn a_key_that_is_left_over_on_any_one_node_keeps_nobody_out() {
    let ttl = MS(5_000);
    for (node, waiters, dies) in (0..3).flat_map(|n| [(n, 1, false), (n, 1, true), (n, 3, true)]) {
        let cluster = SimCluster::new(3);
        cluster.set_key(node, KEY, Some("left over"), None);
        let (client, holder) = process(&cluster).await;
        let held = holder.acquire_with("r", LockOptions::new().ttl(ttl)).await.unwrap();
        let mut waiting = Vec::new();
        for _ in 0..waiters {
            waiting.push(wait(&process(&cluster).await.1));
        }
        sleep(MS(1_000)).await;
        let ended = Instant::now();
        // Of the dead nothing is handed over.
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
async fn one_who_waits_for_long_asks_little() {
    let cluster = SimCluster::new(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let _held = hold(&holder).await;
    let waiting = wait(&waiter);
    sleep(MS(1_900)).await;
    let before = cluster.operations();
    sleep(MS(17_500)).await;
    // Each node once in 1.6 to 2 s.
    assert!(
        cluster.operations() - before <= 3 * 11,
        "{} operations",
        cluster.operations() - before
    );
    waiting.abort();
}

#[tokio::test(start_paused = true)]
async fn a_crowd_of_which_each_comes_once_does_not_stand_before_a_free_lock() {
    let cluster = SimCluster::with_seed(5, 7);
    let mut clients = Vec::new();
    for _ in 0..20 {
        let (client, redlock) = process(&cluster).await;
        (0..5).for_each(|node| client.set_link(node, LinkFaults::latency(1, 2)));
        clients.push(redlock);
    }
    let mut longest = Duration::ZERO;
    for round in 0..200 {
        let (started, name) = (Instant::now(), format!("r{round}"));
        let come = clients.iter().map(|redlock| async {
            let guard = redlock.acquire(&name).await.unwrap();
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

/// Comes back at once, so many times. What was waited in the worst case.
async fn turns(
    number: usize,
    redlock: Redlock,
    count: usize,
    had: Arc<Mutex<Vec<usize>>>,
) -> Duration {
    let mut longest = Duration::ZERO;
    for _ in 0..count {
        let started = Instant::now();
        let guard = redlock.acquire("r").await.unwrap();
        longest = longest.max(started.elapsed());
        had.lock().unwrap().push(number);
        sleep(MS(1)).await;
        guard.release().await.unwrap();
    }
    longest
}

/// The second one gets its turns beside the first one, which takes the lock again and again.
async fn gets_in_beside(greedy: Redlock, other: &Redlock, is_dropped: bool) {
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
async fn one_who_is_nearer_to_the_nodes_does_not_keep_a_lock_for_itself() {
    for is_dropped in [false, true] {
        let cluster = SimCluster::with_seed(5, 1);
        let ((_, near), (client, far)) = (process(&cluster).await, process(&cluster).await);
        (0..5).for_each(|node| client.set_link(node, LinkFaults::latency(4, 5)));
        gets_in_beside(near, &far, is_dropped).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_nobody_else_wants_any_more_is_had_in_a_round_trip() {
    for is_dropped in [false, true] {
        let cluster = SimCluster::new(5);
        let ((_, one), (_, other)) = (process(&cluster).await, process(&cluster).await);
        let had = Arc::new(Mutex::new(Vec::new()));
        let both = [(0, one.clone()), (1, other)];
        let contend = both.map(|(number, redlock)| turns(number, redlock, 50, Arc::clone(&had)));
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
async fn those_who_always_come_back_take_turns_at_the_cost_of_a_question_and_a_release_each() {
    let cluster = SimCluster::new(5);
    let had = Arc::new(Mutex::new(Vec::new()));
    let mut processes = Vec::new();
    for number in 0..5 {
        let (_, redlock) = process(&cluster).await;
        processes.push(tokio::spawn(turns(number, redlock, 200, Arc::clone(&had))));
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
async fn those_who_pause_between_their_turns_are_not_held_up() {
    // A turn takes 5 ms, so these come back before their turn, and after it.
    let many = [1, 5, 10, 20, 30, 40, 60].map(|pause| (8, pause));
    let few = [6, 8, 10, 12, 14, 16, 18].map(|pause| (3, pause));
    for (count, pause) in many.into_iter().chain(few) {
        let cluster = SimCluster::with_seed(5, pause);
        let mut processes = Vec::new();
        for _ in 0..count {
            let (_, redlock) = process(&cluster).await;
            processes.push(async move {
                let mut longest = Duration::ZERO;
                for _ in 0..100 {
                    let started = Instant::now();
                    let guard = redlock.acquire("r").await.unwrap();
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
async fn one_who_comes_last_gets_in_when_those_before_him_have_left() {
    for seed in 0..30 {
        let cluster = SimCluster::with_seed(5, seed);
        let (_, first) = process(&cluster).await;
        let held = hold(&first).await;
        // They stay, and hear for a while.
        let others = [process(&cluster).await.1, process(&cluster).await.1];
        let waiting: Vec<_> = others.iter().map(wait).collect();
        sleep(MS(100)).await;
        held.release().await.unwrap();
        let (got_in, _, behind) = futures::future::select_all(waiting).await;
        for behind in behind {
            behind.abort();
        }
        let newcomer = wait(&process(&cluster).await.1);
        sleep(MS(40)).await;
        let released = Instant::now();
        got_in.unwrap().0.release().await.unwrap();
        let took = newcomer.await.unwrap().1 - released;
        assert!(took < MS(100), "{took:?} with seed {seed}");
    }
}

// What was sent on a connection that is gone may still be read, and would offer what its owner has by then.
#[tokio::test(start_paused = true)]
async fn a_question_that_is_read_late_gives_away_no_lock() {
    for may_kill in [true, false] {
        let cluster = SimCluster::new(1);
        cluster.allow_client_kill(0, may_kill);
        let (_, holder) = process(&cluster).await;
        let held = hold(&holder).await;
        let (client, first) = process(&cluster).await;
        let first = wait(&first);
        // His next question takes long, and his connection ends meanwhile.
        sleep(MS(1_300)).await;
        client.set_link(0, LinkFaults::latency(1_000, 1_000));
        sleep(MS(750)).await;
        client.set_link(0, LinkFaults::default());
        client.reset_link(0);
        sleep(MS(200)).await;
        held.release().await.unwrap();
        sleep(MS(300)).await;
        assert!(first.is_finished(), "{may_kill}");
        // By the node's clock the next one came before him.
        cluster.jump_clock(0, -10_000);
        let second = wait(&process(&cluster).await.1);
        sleep(MS(2_000)).await;
        assert!(!second.is_finished(), "{may_kill}");
        second.abort();
    }
}

// The holder has the lock by two other nodes. Then the first node may not give it a vote that an old question could offer.
#[tokio::test(start_paused = true)]
async fn a_question_that_is_read_late_gives_away_no_renewed_lock() {
    for (may_kill, still_waits) in [(true, false), (false, false), (false, true)] {
        let cluster = SimCluster::new(3);
        cluster.allow_client_kill(0, may_kill);
        let held = hold(&process(&cluster).await.1).await;
        let (client, first) = process(&cluster).await;
        let options = LockOptions::new().ttl(MS(1_000));
        let first = tokio::spawn(async move { first.acquire_with("r", options).await.unwrap() });
        // The next question to the first node takes long, and the connection ends meanwhile.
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
        let second = wait(&process(&cluster).await.1);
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

// The node refused the question, since it had lost the scripts. Asked again behind a later one, it would offer what
// that one got.
#[tokio::test(start_paused = true)]
async fn a_question_that_is_repeated_gives_away_no_lock() {
    // When the last question but one is asked depends on chance. The later one waits for the scripts as well, or finds
    // those that another client has loaded.
    for (end, are_loaded) in (800..1_050).step_by(10).flat_map(|end| [(end, false), (end, true)]) {
        let cluster = SimCluster::new(1);
        let held = hold(&process(&cluster).await.1).await;
        let second = wait(&process(&cluster).await.1);
        sleep(MS(10)).await;
        let client = cluster.client();
        let first = Redlock::builder().new_fleet().node_timeout(MS(500)).sim_client(&client);
        let first = first.connect().await.unwrap();
        client.set_link(0, LinkFaults::latency(40, 40));
        let options = LockOptions::new().ttl(MS(1_000)).wait_timeout(MS(end));
        let (waiter, other) = (first.clone(), first);
        let first = tokio::spawn(async move { waiter.acquire_with("r", options).await });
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
            sleep(MS(165)).await;
            cluster.delete_key(0, KEY);
            other.await.unwrap().unwrap();
        }
        let first = first.await.unwrap();
        sleep(MS(200)).await;
        let has_it = first.as_ref().is_ok_and(|guard| !guard.is_lost());
        assert!(!has_it || !second.is_finished(), "two holders: {end}, {are_loaded}");
        second.abort();
        drop(held);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_heard_of_late_is_valid_for_the_rest_of_its_time() {
    let cluster = SimCluster::new(3);
    let ((_, holder), (client, waiter)) = (process(&cluster).await, process(&cluster).await);
    let held = hold(&holder).await;
    let ttl = MS(1_000);
    let options = LockOptions::new().ttl(ttl).without_renewal();
    let waiting = tokio::spawn(async move { waiter.acquire_with("r", options).await.unwrap() });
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

// He has given back everything meanwhile, and still came before the other.
#[tokio::test(start_paused = true)]
async fn who_reaches_too_few_nodes_for_a_while_keeps_his_place() {
    let cluster = SimCluster::new(3);
    let (_, holder) = process(&cluster).await;
    let held = hold(&holder).await;
    let (client, first) = process(&cluster).await;
    let first = wait(&first);
    sleep(MS(100)).await;
    let second = wait(&process(&cluster).await.1);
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
async fn waiters_that_died_cost_nothing_and_ten_that_stand_still_cost_one_ttl() {
    for is_killed in [true, false] {
        let cluster = SimCluster::new(3);
        let (_, holder) = process(&cluster).await;
        let ttl = MS(8_000);
        let held = hold(&holder).await;
        let mut gone = Vec::new();
        for _ in 0..10 {
            let (client, redlock) = process(&cluster).await;
            let waits = async move {
                redlock.acquire_with("r", LockOptions::new().ttl(ttl)).await.map(std::mem::forget)
            };
            gone.push((client.clone(), tokio::spawn(async move { client.run(waits).await })));
        }
        sleep(MS(100)).await;
        let waiting = wait(&process(&cluster).await.1);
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
async fn nobody_is_let_in_before_those_who_wait() {
    let cluster = SimCluster::new(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let (_, newcomer) = process(&cluster).await;
    for _ in 0..20 {
        let held = hold(&holder).await;
        let waiting = wait(&waiter);
        sleep(MS(50)).await;
        let release = tokio::spawn(held.release());
        // In the middle of the hand-over, and a moment later.
        assert!(newcomer.try_acquire("r").await.is_err());
        release.await.unwrap().unwrap();
        drop(waiting.await.unwrap());
        sleep(MS(10)).await;
        newcomer.try_acquire("r").await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn it_can_be_asked_who_has_a_lock() {
    let cluster = SimCluster::new(3);
    let client = cluster.client();
    let builder = Redlock::builder().new_fleet().sim_client(&client).identity("pod-7");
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
async fn shutting_down_ends_those_who_wait_at_once() {
    let cluster = SimCluster::new(3);
    let ((_, holder), (_, waiter)) = (process(&cluster).await, process(&cluster).await);
    let _held = hold(&holder).await;
    let wait = |redlock: Redlock| tokio::spawn(async move { redlock.acquire("r").await });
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
