//! Simultaneous callers that do not wait: exactly one gets a free lock, and a held one is contended.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{
    Locker,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep};

use crate::{
    fixture::{connect, new_cluster, process, set_round_trip, succeed, timed},
    support::timing::MS,
};

const NODE_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_LATENCY_MS: u64 = 8;

/// Connects `callers` clients with random latencies, and then stops `down` nodes.
async fn replicas(nodes: usize, down: usize, callers: usize) -> (SimCluster, Vec<Locker>) {
    let cluster = new_cluster(nodes);
    let lockers = join_all((0..callers).map(async |_| {
        let process = cluster.client();
        let locker = Locker::builder().sim_client(&process).connect().await.unwrap();
        (0..nodes).for_each(|node| process.set_link(node, LinkFaults::latency(1, MAX_LATENCY_MS)));
        locker
    }))
    .await;
    (0..down).for_each(|node| cluster.crash(node));
    sleep(MS(1_000)).await;
    (cluster, lockers)
}

#[tokio::test(start_paused = true)]
async fn exactly_one_simultaneous_caller_gets_a_free_lock() {
    for (nodes, down, callers) in [(3, 0, 2), (3, 0, 5), (3, 1, 5), (5, 0, 8), (5, 2, 8)] {
        let (_cluster, lockers) = replicas(nodes, down, callers).await;
        for tick in 0..40 {
            let results = join_all(lockers.iter().map(|locker| locker.try_acquire("x"))).await;
            assert_eq!(results.iter().flatten().count(), 1, "{nodes} {down} {callers} {tick}");
            assert!(results.iter().all(|result| {
                result.as_ref().err().is_none_or(quorumlock::AcquireError::is_contended)
            }));
            drop(results);
            sleep(MS(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn loser_of_a_tie_does_not_acquire_after_the_winner_releases() {
    for (nodes, down, frozen) in [(3, 0, 0), (3, 1, 0), (3, 0, 1), (5, 1, 0), (5, 2, 0), (5, 1, 1)]
    {
        let (cluster, lockers) = replicas(nodes, down, 5).await;
        (down..down + frozen).for_each(|node| cluster.freeze(node));
        for tick in 0..60 {
            let name = format!("tick{tick}");
            let work = async |locker: &Locker| {
                let _guard = locker.try_acquire(&name).await.ok()?;
                sleep(MS(80)).await;
                Some(())
            };
            let winners = join_all(lockers.iter().map(work)).await.iter().flatten().count();
            // Until reconnecting to a frozen node has failed, the callers may wait for its vote.
            let min = usize::from(frozen == 0 || tick >= 30);
            assert!((min..=1).contains(&winners), "{nodes} {down} {frozen} {tick}: {winners}");
            sleep(MS(300)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn simultaneous_callers_get_the_only_permit_and_run_a_job_once() {
    let (_cluster, lockers) = replicas(3, 0, 5).await;
    for tick in 0..40 {
        let name = format!("tick{tick}");
        let permits = join_all(lockers.iter().map(|locker| locker.try_permit(&name, 1))).await;
        assert_eq!(permits.iter().flatten().count(), 1, "{tick}");
        let job = async |locker: &Locker| {
            locker.once(&name, MS(9_000), async |_| Ok::<_, ()>(())).await.unwrap()
        };
        let runs = join_all(lockers.iter().map(job)).await;
        assert_eq!(
            runs.iter().filter(|run| **run == quorumlock::Once::Ran(())).count(),
            1,
            "{tick}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn held_lock_is_reported_as_contended_after_one_round_trip() {
    for (nodes, down) in [(3, 0), (3, 1), (5, 2)] {
        let (_cluster, lockers) = replicas(nodes, down, 2).await;
        let _guard = lockers[0].acquire("x").await.unwrap();
        for _ in 0..20 {
            sleep(MS(100)).await;
            let started = Instant::now();
            let error = lockers[1].try_acquire("x").await.unwrap_err();
            assert!(error.is_contended(), "{nodes} {down}: {error}");
            assert!(started.elapsed() <= MS(2 * MAX_LATENCY_MS + 1));
        }
    }
}

/// Connects twelve replicas, four beside each of three nodes. The user may lack the `denied` command.
async fn regions(round_trip_ms: u64, denied: Option<&str>) -> (SimCluster, Vec<Locker>) {
    let cluster = new_cluster(3);
    if let Some(command) = denied {
        (0..3).for_each(|node| cluster.deny_command(node, command));
    }
    let lockers = join_all((0..12).map(async |replica| {
        let process = cluster.client();
        let locker = Locker::builder().sim_client(&process).connect().await.unwrap();
        for node in 0..3 {
            let one_way = if node == replica % 3 { 1 } else { round_trip_ms / 2 };
            process.set_link(node, LinkFaults::latency(one_way, one_way + 2));
        }
        locker
    }))
    .await;
    (cluster, lockers)
}

#[tokio::test(start_paused = true)]
async fn burst_across_regions_has_one_winner_and_leaves_no_key() {
    for (round_trip, denied) in
        [(80, None), (140, None), (80, Some("ZPOPMIN")), (140, Some("ZPOPMIN"))]
    {
        let (cluster, lockers) = regions(round_trip, denied).await;
        for tick in 0..20 {
            let name = format!("tick{tick}");
            let work = async |(replica, locker): (u64, &Locker)| {
                sleep(MS((replica * 7 + tick * 5) % 12 * (tick % 4))).await;
                let (result, took) = timed(locker.try_acquire(&name)).await;
                assert!(took <= 5 * NODE_TIMEOUT, "{took:?}");
                let _guard = result.ok()?;
                sleep(MS(3 * round_trip)).await;
                Some(())
            };
            let winners = join_all((0..).zip(&lockers).map(work)).await.iter().flatten().count();
            assert_eq!(winners, 1, "{round_trip} ms, without {denied:?}, tick {tick}");

            sleep(MS(500)).await;
            let key = format!("quorumlock:lock:{name}");
            assert!((0..3).all(|node| !cluster.keys(node).contains_key(&key)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stream_of_tries_skips_only_around_a_run() {
    assert_eq!(needless_skips(None).await, 0);
}

#[tokio::test(start_paused = true)]
async fn stream_of_tries_needs_no_queues() {
    assert_eq!(needless_skips(Some("ZPOPMIN")).await, 0);
}

#[tokio::test(start_paused = true)]
async fn loser_of_a_tie_notices_a_run_that_is_shorter_than_its_pause() {
    const BURSTS: usize = 12;
    let (_cluster, lockers) = regions(80, None).await;
    let work = async |_: &_| {
        sleep(MS(100)).await;
        Ok::<_, quorumlock::RunError>(())
    };

    let mut runs = 0;
    for burst in 0..BURSTS {
        let name = format!("burst{burst}");
        let results = join_all(lockers.iter().map(|locker| locker.try_run(&name, work))).await;
        runs += results.into_iter().filter_map(Result::unwrap).count();
        sleep(MS(600)).await;
    }
    // A caller that finds the lock free again may run too.
    assert!((BURSTS..BURSTS + 3).contains(&runs), "{runs}");
}

async fn needless_skips(denied: Option<&str>) -> usize {
    const ROUND_TRIP_MS: u64 = 80;
    let (_cluster, lockers) = regions(ROUND_TRIP_MS, denied).await;
    let calls = join_all((0..300).map(async |call: u64| {
        sleep(MS(call * 25 + call * 37 % 23)).await;
        let from = Instant::now();
        let locker = &lockers[usize::try_from(call * 5 % 12).unwrap()];
        let has_run = locker.try_run("x", succeed).await.unwrap().is_some();
        (from, Instant::now(), has_run)
    }))
    .await;

    // A run's release reaches the distant nodes after it has returned.
    let overlaps_a_run = |from: Instant, to: Instant| {
        let mut runs = calls.iter().filter(|(.., has_run)| *has_run);
        runs.any(|(began, ended, _)| *began <= to && from <= *ended + MS(ROUND_TRIP_MS))
    };
    calls.iter().filter(|(from, to, _)| !overlaps_a_run(*from, *to)).count()
}

#[tokio::test(start_paused = true)]
async fn oldest_try_is_handed_a_vote_before_a_new_caller_takes_it() {
    let cluster = new_cluster(3);
    let (process, oldest) = process(&cluster).await;
    let others = join_all((0..8).map(|_| connect(&cluster))).await;
    set_round_trip(&cluster, &process, 100);
    // The others never get a quorum, but one of them nearly always has the first node's key.
    cluster.crash(2);
    process.set_link(1, LinkFaults::latency(1, 1));
    sleep(MS(1_000)).await;

    let stream = join_all(others.iter().map(async |locker| {
        sleep(MS(5)).await;
        loop {
            assert!(locker.try_acquire("x").await.is_err());
        }
    }));
    tokio::select! {
        _ = stream => unreachable!(),
        result = oldest.try_acquire("x") => drop(result.unwrap()),
    }
}

#[tokio::test(start_paused = true)]
async fn skip_of_a_held_lock_takes_one_round_trip() {
    let (_cluster, lockers) = replicas(3, 0, 2).await;
    let _guard = lockers[0].acquire("x").await.unwrap();
    sleep(MS(100)).await;
    for _ in 0..20 {
        let (skipped, took) = timed(lockers[1].try_run("x", succeed)).await;
        assert!(skipped == Ok(None) && took <= MS(2 * MAX_LATENCY_MS + 1), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tie_request_lets_readers_join_with_or_without_queues() {
    for has_queues in [true, false] {
        let cluster = new_cluster(3);
        if !has_queues {
            (0..3).for_each(|node| cluster.deny_command(node, "ZPOPMIN"));
        }
        let writer = at_distance(&cluster, [1, 40, 40]).await;
        let first = at_distance(&cluster, [90, 1, 1]).await;
        let late = connect(&cluster).await;
        cluster.crash(2);
        sleep(MS(1_000)).await;
        let read = async |locker: &Locker, after_ms| {
            sleep(MS(after_ms)).await;
            locker.try_acquire_shared("x").await
        };

        // The writer has the first node, and its second request reaches the readers' node after 120 ms.
        let (.., late_read) =
            tokio::join!(writer.try_acquire("x"), read(&first, 5), read(&late, 150));
        let error = late_read.unwrap_err();
        assert_eq!(error.nodes().unwrap().done(), 1, "{has_queues}: {error}");
    }
}

/// Connects a client with these one-way latencies.
async fn at_distance(cluster: &SimCluster, one_way_ms: [u64; 3]) -> Locker {
    let (process, locker) = process(cluster).await;
    for (node, latency) in one_way_ms.into_iter().enumerate() {
        process.set_link(node, LinkFaults::latency(latency, latency));
    }
    locker
}

#[tokio::test(start_paused = true)]
async fn tied_try_keeps_no_reader_out() {
    let cluster = new_cluster(3);
    let writer = at_distance(&cluster, [1, 40, 40]).await;
    let first = at_distance(&cluster, [10, 1, 60]).await;
    let second = at_distance(&cluster, [10, 60, 1]).await;
    let late = connect(&cluster).await;
    let read = async |locker: &Locker, after_ms| {
        sleep(MS(after_ms)).await;
        let guard = locker.try_acquire_shared("x").await;
        sleep(MS(500)).await;
        guard.is_ok()
    };

    // The writer's second request arrives after 120 ms, and its release after 200 ms.
    let (written, .., has_late_read) =
        tokio::join!(writer.try_acquire("x"), read(&first, 5), read(&second, 5), read(&late, 150));
    assert!(written.is_err() && has_late_read);
}

#[tokio::test(start_paused = true)]
async fn try_does_not_wait_for_a_holder_behind_a_hung_node() {
    let cluster = new_cluster(3);
    let trying = at_distance(&cluster, [1, 10, 5_000]).await;
    let holder = connect(&cluster).await;
    let hold = async {
        sleep(MS(3)).await;
        let _guard = holder.try_acquire("x").await.unwrap();
        sleep(MS(300)).await;
    };
    let (result, ()) = tokio::join!(trying.try_acquire("x"), hold);
    assert!(result.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn try_keeps_a_quorum_that_it_is_handed() {
    // At some offsets, the second caller is handed a vote just before the oldest one queues for it.
    let cluster = new_cluster(3);
    let oldest = at_distance(&cluster, [30, 30, 30]).await;
    let second = at_distance(&cluster, [1, 12, 12]).await;
    let third = at_distance(&cluster, [12, 1, 20]).await;
    let fourth = at_distance(&cluster, [25, 25, 1]).await;
    for offset in 0..40 {
        let name = format!("tick{offset}");
        let work = async |locker: &Locker, after_ms| {
            sleep(MS(after_ms)).await;
            let guard = locker.try_acquire(&name).await;
            sleep(MS(1_000)).await;
            usize::from(guard.is_ok())
        };
        let winners = tokio::join!(
            work(&oldest, 0),
            work(&second, 1 + offset / 2),
            work(&third, 2 + offset / 2),
            work(&fourth, 3 + offset / 2 + offset % 2 * 5)
        );
        assert_eq!(winners.0 + winners.1 + winners.2 + winners.3, 1, "{offset}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_burst_on_a_local_network_has_a_winner() {
    let (_cluster, lockers) = replicas(5, 1, 5).await;
    for tick in 0..300 {
        let name = format!("tick{tick}");
        let results = join_all(lockers.iter().map(|locker| locker.try_acquire(&name))).await;
        assert_eq!(results.iter().flatten().count(), 1, "{tick}");
    }
}

#[tokio::test(start_paused = true)]
async fn queued_try_checks_for_a_hand_off_before_it_yields() {
    let cluster = new_cluster(3);
    let oldest = at_distance(&cluster, [50, 50, 50]).await;
    for (node, digit) in [(1, "e"), (2, "f")] {
        let later_owner = digit.repeat(32);
        cluster.set_key(node, "quorumlock:lock:x", Some(&later_owner), Some(MS(5_000)));
    }

    cluster.start_trace();
    assert!(oldest.try_acquire("x").await.unwrap_err().is_contended());
    let trace = cluster.take_trace();
    let is_request = |line: &&str| line.contains("→ n1 ") && line.contains("\"acquire ");
    assert!(trace.lines().rfind(is_request).unwrap().contains(" last "), "{trace}");
}
