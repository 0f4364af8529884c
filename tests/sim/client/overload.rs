//! Many clients with default settings, on servers and links that they can overload.

use std::time::Duration;

use futures::{
    StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use quorumlock::{
    AcquireError, FencedGuard, Locker, NodeState, RunError, Schedule,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{
        connect, impatient, new_cluster, process, process_with, seeded_cluster, set_round_trip,
        succeed, timed, until,
    },
    logs::Logs,
    support::{
        load::{Call, Load, Outcomes},
        timing::{HOUR, MS, SECS},
    },
};

/// The calls of `run` per second that a [`slow_cluster`] serves without batches.
const CAPACITY: u32 = 100;

async fn slow_cluster(nodes: usize, clients: usize) -> (SimCluster, Vec<Locker>) {
    let cluster = new_cluster(nodes);
    let mut lockers = Vec::new();
    for _ in 0..clients {
        lockers.push(connect(&cluster).await);
    }
    (0..nodes).for_each(|node| cluster.limit_speed(node, Duration::from_micros(500)));
    (cluster, lockers)
}

/// Offers half the capacity, and checks that the service is normal after 10 s.
async fn assert_recovery(load: &mut Load) {
    load.offer(CAPACITY / 2, 10).await;
    let mut outcomes = load.offer(CAPACITY / 2, 2).await;
    let last = load.burst(0).await;
    assert!(outcomes.errors.is_empty() && last.errors.is_empty(), "{outcomes:?} {last:?}");
    assert!(outcomes.successes + last.successes >= 100, "{outcomes:?} {last:?}");
    assert!(outcomes.median() < MS(50), "{outcomes:?}");
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
async fn service_recovers_from_a_stall() {
    let (cluster, clients) = slow_cluster(3, 20).await;
    let mut load = Load::new(clients, Call::Run, HOUR).await;
    (0..3).for_each(|node| cluster.freeze(node));
    load.offer(CAPACITY / 2, 3).await;
    (0..3).for_each(|node| cluster.thaw(node));
    assert_recovery(&mut load).await;
}

#[tokio::test(start_paused = true)]
async fn service_recovers_from_a_spike() {
    for call in [Call::Run, Call::TryAcquire] {
        let (_cluster, clients) = slow_cluster(1, 20).await;
        let mut load = Load::new(clients, call, SECS(1)).await;
        load.offer(10 * CAPACITY, 3).await;
        assert_recovery(&mut load).await;
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_of_many_clients_cost_no_held_lock() {
    let (_cluster, clients) = slow_cluster(1, 50).await;
    let mut load = Load::new(clients, Call::Run, HOUR).await;
    load.offer(3 * CAPACITY, 5).await;
    let outcomes = load.offer(3 * CAPACITY, 10).await;
    assert!(outcomes.successes > 600, "{}", outcomes.successes);
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
async fn simultaneous_bursts_of_many_clients_cost_no_held_lock() {
    let (_cluster, clients) = slow_cluster(1, 60).await;
    let mut load = Load::new(clients, Call::Run, HOUR).await;
    let outcomes = load.burst(1_200).await;
    assert!(outcomes.errors.is_empty(), "{:?}", outcomes.errors);
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn burst_of_one_client_per_call_of_capacity_costs_no_held_lock() {
    let (_cluster, clients) = slow_cluster(1, CAPACITY as usize).await;
    let mut load = Load::new(clients, Call::Run, SECS(12)).await;
    load.burst(800).await;
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
async fn new_connection_to_a_stalled_node_is_inspected_before_its_releases() {
    let cluster = new_cluster(1);
    let locker = connect(&cluster).await;
    let held = locker.acquire("held").await.unwrap();
    let guards =
        join_all((0..200).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await;

    // Unbatched, these releases outlast an inspection's timeout.
    cluster.freeze(0);
    cluster.limit_speed(0, MS(2));
    drop(guards);
    sleep(MS(2_500)).await;
    cluster.thaw(0);
    sleep(SECS(15)).await;
    assert!(!held.is_lost());
}

/// Returns the percentage of the readings in the next `seconds` in which a client was not ready.
async fn unready_percent(clients: &[Locker], seconds: usize) -> usize {
    let mut unready = 0;
    for _ in 0..seconds * 100 {
        sleep(MS(10)).await;
        unready += clients.iter().filter(|client| !client.is_ready()).count();
    }
    unready.div_ceil(clients.len() * seconds)
}

#[tokio::test(start_paused = true)]
async fn clients_stay_ready_in_an_overload_until_the_replies_stop() {
    let (cluster, clients) = slow_cluster(3, 20).await;
    let mut load = Load::new(clients.clone(), Call::Run, HOUR).await;
    // The first late replies cannot be told from an outage.
    load.offer(3 * CAPACITY, 2).await;
    let (_, percent) = join(load.offer(3 * CAPACITY, 5), unready_percent(&clients, 5)).await;
    assert_eq!(percent, 0);

    (0..3).for_each(|node| cluster.freeze(node));
    sleep(SECS(3)).await;
    assert!(!clients.iter().any(Locker::is_ready));
}

#[tokio::test(start_paused = true)]
async fn client_is_unready_one_node_timeout_after_prompt_replies_stop() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    let mut load = Load::new(vec![locker.clone()], Call::TryAcquire, HOUR).await;
    load.keep_busy(1, 1).await;
    // An earlier stall no longer counts.
    (0..3).for_each(|node| cluster.freeze(node));
    sleep(SECS(1)).await;
    (0..3).for_each(|node| cluster.thaw(node));
    sleep(SECS(1)).await;

    (0..3).for_each(|node| cluster.freeze(node));
    sleep(MS(210)).await;
    assert!(!locker.is_ready());
}

#[tokio::test(start_paused = true)]
async fn slow_client_is_unready_soon_after_its_late_replies_stop() {
    let cluster = new_cluster(1);
    let (client, locker) = process_with(&cluster, impatient()).await;
    let mut load = Load::new(vec![locker.clone()], Call::TryAcquire, HOUR).await;
    client.set_link(0, LinkFaults::latency(130, 130));

    let is_slow = || locker.is_ready() && locker.nodes()[0].state == NodeState::Unresponsive;
    tokio::select! {
        _ = load.offer(50, 10) => panic!("the node never counted as slow"),
        _ = until("late replies", is_slow) => {}
    }
    client.set_link(0, LinkFaults::partitioned());
    // The connection is only replaced after 2 s.
    let took = until("the end of readiness", || !locker.is_ready()).await;
    assert!(took < SECS(1), "{took:?}");
}

/// Returns the percentage of the capacity that callers with a timeout of 1 s get at `factor` times that.
async fn served(nodes: usize, clients: usize, call: Call, factor: f64) -> usize {
    let (_cluster, lockers) = slow_cluster(nodes, clients).await;
    let mut load = Load::new(lockers, call, HOUR).await;
    load.keep_busy(clients.max(8), 3).await;
    let capacity = load.keep_busy(0, 5).await.successes;
    drop(load);

    let (_cluster, lockers) = slow_cluster(nodes, clients).await;
    let mut load = Load::new(lockers, call, SECS(1)).await;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small number")]
    let offered = (capacity as f64 / 5.0 * factor) as u32;
    load.offer(offered, 5).await;
    let outcomes = load.offer(offered, 5).await;
    assert_eq!(load.lost_locks(), 0);
    100 * outcomes.successes / capacity
}

#[tokio::test(start_paused = true)]
async fn callers_with_a_timeout_get_most_of_the_capacity() {
    let percent = served(1, 1, Call::Run, 3.0).await;
    assert!(percent >= 80, "{percent}%");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn every_kind_of_call_gets_most_of_the_capacity() {
    // A debug build takes too long for more than one of these per call.
    let loads = [(3, 1.5), (1, 10.0)];
    for (index, call) in Call::ALL.into_iter().enumerate() {
        let selected = if cfg!(debug_assertions) { &loads[index % 2..=index % 2] } else { &loads };
        for &(nodes, factor) in selected {
            let percent = served(nodes, 20, call, factor).await;
            assert!(percent >= 60, "{call:?} on {nodes} nodes at {factor}: {percent}%");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overload_is_named_and_starves_no_recipe() {
    let (_cluster, clients) = slow_cluster(1, 1).await;
    let locker = clients[0].clone();
    let leader = locker.acquire("outer").await.unwrap();
    let impatient = waiting(&locker, SECS(1));
    let mut load = Load::new(vec![impatient], Call::Run, HOUR).await;
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    load.offer(10 * CAPACITY, 2).await;

    let recipes = async {
        // Two delayed round trips, and less than the other callers wait in vain.
        let limit = MS(800);
        for _ in 0..5 {
            let nested = leader.run(timeout(limit, locker.run("inner", succeed))).await;
            nested.unwrap().unwrap().unwrap();
            timeout(limit, locker.lead_with("leader", async |_| ())).await.unwrap().unwrap();
        }
        let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
        let job = async |_: &FencedGuard, _| sender.send(());
        tokio::select! {
            _ = locker.schedule("job", Schedule::every(SECS(2)), job) => panic!("the job ended"),
            _ = runs.recv() => {}
        }
    };
    let (outcomes, finished) = join(load.offer(10 * CAPACITY, 8), timeout(SECS(8), recipes)).await;
    finished.unwrap();
    assert!(
        outcomes.errors.keys().all(|error| error.contains("overloaded")),
        "{:?}",
        outcomes.errors
    );
    assert!(logs.take().iter().all(|warning| warning.contains("more calls arrive than")));
}

#[tokio::test(start_paused = true)]
async fn overload_logs_one_warning_per_minute_and_hides_no_outage() {
    let (cluster, clients) = slow_cluster(1, 1).await;
    let mut load = Load::new(vec![waiting(&clients[0], MS(200))], Call::Run, HOUR).await;
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    let overloads = || logs.messages().iter().filter(|text| text.contains("more calls")).count();

    load.offer(5 * CAPACITY, 3).await;
    assert_eq!((overloads(), logs.messages().len()), (1, 1));
    sleep(SECS(60)).await;
    load.offer(5 * CAPACITY, 3).await;
    assert_eq!(overloads(), 2);

    cluster.crash(0);
    load.offer(5, 2).await;
    assert!(logs.messages().iter().any(|text| text.contains("too few nodes are voting")));
}

fn long_name(number: usize) -> String {
    format!("{number:0200}")
}

#[tokio::test(start_paused = true)]
async fn burst_on_a_slow_link_is_served_and_costs_no_lock() {
    for (bytes_per_second, round_trip) in [(125_000, 2), (125_000, 60)] {
        let cluster = new_cluster(3);
        let (process, locker) = process(&cluster).await;
        set_round_trip(&cluster, &process, round_trip);
        let unrelated = locker.acquire("unrelated").await.unwrap();
        process.limit_upload(bytes_per_second);

        let calls = (0..300).map(async |number| locker.run(&long_name(number), succeed).await);
        assert_eq!(join_all(calls).await, vec![Ok(7); 300], "{round_trip} ms");
        assert!(!unrelated.is_lost());
    }
}

#[tokio::test(start_paused = true)]
async fn reads_on_a_slow_link_fail_neither_themselves_nor_a_detach() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    let guards =
        join_all((0..10).map(async |n| locker.acquire(&format!("r{n}")).await.unwrap())).await;
    process.limit_upload(375_000);

    let reads = join_all((0..300).map(async |number| locker.holder(&long_name(number)).await));
    let detaches = join_all(guards.into_iter().map(|guard| guard.detach(HOUR)));
    let (holders, tickets) = join(reads, detaches).await;
    assert_eq!(holders, vec![Ok(None); 300]);
    assert!(tickets.iter().all(Result::is_ok), "{tickets:?}");
}

#[tokio::test(start_paused = true)]
async fn stampede_on_one_name_does_not_delay_another() {
    let cluster = new_cluster(3);
    let _held = connect(&cluster).await.acquire("held").await.unwrap();
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 20);

    let stampede: Vec<_> = (0..2_000)
        .map(|_| locker.clone())
        .map(|locker| {
            tokio::spawn(
                async move { locker.try_run("held", async |_| Ok::<_, RunError>(())).await },
            )
        })
        .collect();
    sleep(MS(1)).await;
    let (guard, took) = timed(locker.acquire("other")).await;
    assert!(guard.is_ok() && took <= MS(2 * 20), "{took:?}");
    assert!(join_all(stampede).await.into_iter().all(|skipped| skipped.unwrap() == Ok(None)));
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_call_a_healthy_node_overloaded() {
    let cluster = new_cluster(3);
    let locker =
        connect(&cluster).await.with_options(quorumlock::LockOptions::new().wait_timeout(SECS(1)));
    (0..2).for_each(|node| cluster.crash(node));
    sleep(MS(10)).await;

    let before = cluster.operations();
    let (results, took) =
        timed(join_all((0..500).map(async |n| locker.acquire(&format!("r{n}")).await))).await;
    assert!(took <= MS(1_010), "{took:?}");
    assert!(cluster.operations() - before < 200);
    for result in results {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("unavailable") && !error.contains("overloaded"), "{error}");
    }
}

/// Returns the calls per second of 50 tasks, once their link has had this one-way latency for 5 s.
async fn throughput_after_a_change(nodes: usize, link: LinkFaults) -> usize {
    let cluster = new_cluster(nodes);
    let (process, locker) = process(&cluster).await;
    let mut load = Load::new(vec![locker], Call::Run, HOUR).await;
    (0..nodes).for_each(|node| process.set_link(node, link));
    load.keep_busy(50, 5).await;
    load.keep_busy(0, 5).await.successes / 5
}

#[tokio::test(start_paused = true)]
async fn distance_and_jitter_are_not_mistaken_for_an_overload() {
    // A call takes two round trips, so 50 tasks can make 167, 50 and about 250 per second.
    assert!(throughput_after_a_change(3, LinkFaults::latency(75, 75)).await >= 160);
    assert!(throughput_after_a_change(1, LinkFaults::latency(250, 250)).await >= 45);
    assert!(throughput_after_a_change(1, LinkFaults::latency(5, 70)).await >= 150);
}

/// Returns the outcomes of calls with a timeout of 1 s, after the round trip has risen from 2 ms to
/// between 100 and 150 ms.
async fn after_a_slowdown(nodes: usize, call: Call, per_second: u32) -> Outcomes {
    let cluster = new_cluster(nodes);
    let (process, locker) = process(&cluster).await;
    let mut load = Load::new(vec![locker], call, SECS(1)).await;
    load.offer(per_second, 1).await;

    let vary = async {
        for step in 0..100 {
            set_round_trip(&cluster, &process, 100 + step * 37 % 51);
            sleep(MS(100)).await;
        }
    };
    join(load.offer(per_second, 10), vary).await.0
}

#[tokio::test(start_paused = true)]
async fn slower_link_fails_no_call() {
    for nodes in [1, 3] {
        for (call, per_second) in [(Call::Run, 50), (Call::Once, 5), (Call::Permit, 20)] {
            let outcomes = after_a_slowdown(nodes, call, per_second).await;
            assert!(outcomes.errors.is_empty(), "{call:?} on {nodes} nodes: {:?}", outcomes.errors);
            assert!(outcomes.successes >= 9 * per_second as usize);
        }
    }
}

fn waiting(locker: &Locker, wait: Duration) -> Locker {
    locker.with_options(quorumlock::LockOptions::new().wait_timeout(wait))
}

#[tokio::test(start_paused = true)]
async fn short_waits_outlast_the_opening_of_the_window() {
    for (round_trip, calls, wait) in [(100, 10, 100), (20, 100, 10), (2, 200, 5)] {
        let cluster = new_cluster(3);
        let (process, locker) = process(&cluster).await;
        set_round_trip(&cluster, &process, round_trip);
        let locker = waiting(&locker, MS(wait));
        let results = join_all((0..calls).map(async |n| locker.acquire(&format!("r{n}")).await));
        assert!(results.await.iter().all(Result::is_ok), "{round_trip} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_of_tries_outlasts_the_opening_of_the_window() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 100);
    let results = join_all((0..1_000).map(async |n| locker.try_acquire(&format!("r{n}")).await));
    assert_eq!(results.await.iter().filter(|result| result.is_err()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn tries_on_frozen_nodes_fail_promptly_and_report_no_holder() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    // The throttle only reacts once it knows the round trip.
    locker.acquire("first").await.unwrap().release().await.unwrap();
    (0..3).for_each(|node| cluster.freeze(node));

    for (result, took) in join_all((0..300).map(|_| timed(locker.try_acquire("r")))).await {
        let error = result.unwrap_err();
        assert!(error.is_no_quorum() && took <= MS(400), "{error} after {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tries_on_a_congested_node_give_up_promptly() {
    let cluster = new_cluster(1);
    let locker = connect(&cluster).await;
    locker.acquire("first").await.unwrap().release().await.unwrap();
    cluster.limit_speed(0, MS(1));

    let tries = (0..500).map(async |number| timed(locker.try_acquire(&format!("r{number}"))).await);
    let tries = join_all(tries).await;
    assert!(
        tries.iter().any(|(result, _)| result.as_ref().is_err_and(AcquireError::is_overloaded))
    );
    let longest = tries.iter().map(|(_, took)| *took).max().unwrap();
    // A single node has a timeout of 1 s, which limits both the wait and the attempt.
    assert!(longest <= SECS(2), "{longest:?}");
}

#[cfg(feature = "metrics")]
#[tokio::test(start_paused = true)]
async fn overload_has_its_own_outcome_in_the_metrics() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (_cluster, clients) = slow_cluster(1, 1).await;
    let mut load = Load::new(vec![waiting(&clients[0], MS(200))], Call::Run, HOUR).await;
    load.offer(5 * CAPACITY, 3).await;

    let text = recorder.handle().render();
    assert!(text.contains("outcome=\"overloaded\"") && !text.contains("no_quorum"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn tries_fail_promptly_throughout_a_long_freeze() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    // The throttle only reacts once it knows the round trip.
    locker.acquire("first").await.unwrap().release().await.unwrap();
    (0..3).for_each(|node| cluster.freeze(node));

    let calls = (0..100).map(async |number| {
        sleep(MS(100) * number).await;
        timed(locker.try_acquire(&format!("r{number}"))).await
    });
    for (result, took) in join_all(calls).await {
        assert!(result.is_err() && took <= MS(400), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn short_waits_on_frozen_nodes_report_no_holder() {
    let cluster = new_cluster(3);
    let locker = waiting(&connect(&cluster).await, MS(100));
    (0..3).for_each(|node| cluster.freeze(node));

    for result in join_all((0..50).map(|_| locker.acquire("free"))).await {
        let error = result.unwrap_err();
        assert!(error.is_no_quorum(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_of_short_waits_on_a_held_lock_is_contended_after_one_round_trip() {
    let cluster = new_cluster(3);
    let _guard = connect(&cluster).await.acquire("held").await.unwrap();
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 100);
    let locker = waiting(&locker, MS(50));

    for (result, took) in join_all((0..1_000).map(|_| timed(locker.acquire("held")))).await {
        let error = result.unwrap_err();
        assert!(error.is_contended() && took <= MS(400), "{error} after {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_writers_on_slow_servers_finish_in_turn() {
    let cluster = new_cluster(1);
    let locker = waiting(&connect(&cluster).await, SECS(2));
    cluster.limit_speed(0, Duration::from_micros(150));

    let writers =
        (0..50).map(async |number| locker.acquire_fenced(&format!("r{number}")).await.map(drop));
    let errors: Vec<_> = join_all(writers).await.into_iter().filter_map(Result::err).collect();
    assert_eq!(errors, []);
}

#[tokio::test(start_paused = true)]
async fn calls_succeed_soon_after_a_brief_disturbance() {
    for seed in 0..10 {
        let cluster = seeded_cluster(3, seed);
        let (process, locker) = process(&cluster).await;
        let mut load = Load::new(vec![waiting(&locker, SECS(1))], Call::Run, HOUR).await;
        (0..3).for_each(|node| process.set_link(node, LinkFaults::latency(100, 200)));
        load.offer(10, 2).await;

        set_round_trip(&cluster, &process, 2);
        sleep(MS(400)).await;
        let succeeded = load.offer(10, 5).await.latencies.len();
        assert!(succeeded >= 49, "seed {seed}: {succeeded}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_soon_passes_many_futures_that_are_not_polled() {
    let cluster = new_cluster(3);
    let locker = connect(&cluster).await;
    let calls = (0..1_000).map(async |number| locker.acquire(&format!("r{number}")).await);
    let mut calls: FuturesUnordered<_> = calls.collect();
    drop(calls.next().await);

    let (guard, took) = timed(locker.acquire("other")).await;
    assert!(guard.is_ok() && took < MS(100), "{took:?}");
}
