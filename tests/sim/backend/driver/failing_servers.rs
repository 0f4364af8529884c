//! A client spares a server that keeps failing, and notices its recovery promptly.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{
    Locker, LockerBuilder, RunError,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect_in, connect_with, new_fleet, seeded_cluster},
    support::timing::{MS, SECS},
};

const OOM: &str = "OOM command not allowed when used memory > 'maxmemory'.";
const LOADING: &str = "LOADING Redis is loading the dataset in memory";
const NOPERM: &str = "NOPERM this user has no permissions to run this command";
const BUSY: &str = "BUSY Redis is busy running a script";

fn with_ttl(ttl: Duration) -> LockerBuilder {
    new_fleet().ttl(ttl).max_ttl(ttl).wait_timeout(SECS(600))
}

fn set_error(cluster: &SimCluster, error: Option<&str>) {
    (0..cluster.len()).for_each(|node| cluster.set_error(node, error));
}

/// Counts the lock calls, inspections and connection attempts that the first node receives.
async fn calls_in(cluster: &SimCluster, duration: Duration) -> usize {
    cluster.start_trace();
    sleep(duration).await;
    let trace = cluster.take_trace();
    let is_call =
        |line: &&str| ["Open", "Command(INFO)", ":lock:"].iter().any(|part| line.contains(part));
    trace.lines().filter(|line| line.contains("→ n0 ")).filter(is_call).count()
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failing_server_receives_few_calls_and_its_recovery_is_noticed() {
    for (nodes, error) in
        [1, 3].into_iter().flat_map(|n| [OOM, LOADING, NOPERM, BUSY].map(|e| (n, e)))
    {
        let cluster = seeded_cluster(nodes, 0);
        let locker = connect_with(&cluster, with_ttl(SECS(10))).await;
        let held = join_all((0..20).map(async |n| locker.acquire(&format!("held{n}")).await)).await;
        set_error(&cluster, Some(error));
        drop(held);
        let election = locker.campaign("leader").unwrap();
        let waiters = join_all((0..20).map(|n| {
            let locker = locker.clone();
            tokio::spawn(async move { locker.acquire(&format!("wanted{n}")).await.unwrap() })
        }));
        sleep(SECS(10)).await;
        let calls = calls_in(&cluster, SECS(30)).await;
        assert!((10..=60).contains(&calls), "{nodes} nodes, {error}: {calls}");
        set_error(&cluster, None);
        let guards = timeout(SECS(3), waiters).await.expect(error);
        assert!(guards.iter().all(Result::is_ok), "{error}");
        drop(election);
    }
}

#[tokio::test(start_paused = true)]
async fn read_only_server_does_not_receive_every_pending_release_on_each_connection() {
    let cluster = seeded_cluster(1, 0);
    let locker = connect_with(&cluster, with_ttl(SECS(60))).await;
    let held = join_all((0..100).map(async |n| locker.acquire(&format!("held{n}")).await)).await;
    set_error(&cluster, Some("READONLY You can't write against a read only replica."));
    drop(held);
    sleep(SECS(10)).await;
    let calls = calls_in(&cluster, SECS(10)).await;
    assert!((10..=100).contains(&calls), "{calls}");
    set_error(&cluster, None);
    sleep(SECS(3)).await;
    assert_eq!(locker.holders().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn server_that_is_down_receives_few_connection_attempts() {
    let cluster = seeded_cluster(1, 0);
    let locker = connect_with(&cluster, with_ttl(SECS(10))).await;
    let guard = locker.acquire("held").await.unwrap();
    cluster.crash(0);
    drop(guard);
    let _election = locker.campaign("leader").unwrap();
    sleep(SECS(10)).await;
    let calls = calls_in(&cluster, SECS(30)).await;
    assert!((10..=90).contains(&calls), "{calls}");
}

#[tokio::test(start_paused = true)]
async fn rejected_first_attempts_cause_no_inspections() {
    let cluster = seeded_cluster(1, 0);
    let locker = connect_with(&cluster, with_ttl(SECS(10))).await;
    set_error(&cluster, Some(OOM));
    locker.try_acquire("r").await.unwrap_err();
    sleep(SECS(10)).await;
    cluster.start_trace();
    for _ in 0..50 {
        assert!(locker.try_acquire("r").await.unwrap_err().to_string().contains(OOM));
        sleep(MS(10)).await;
    }
    assert!(cluster.take_trace().matches("Command(INFO)").count() <= 1);
}

#[tokio::test(start_paused = true)]
async fn waiter_on_a_full_server_ends_on_time_with_the_cause() {
    let cluster = seeded_cluster(1, 0);
    let locker = connect_with(&cluster, with_ttl(SECS(10))).await;
    set_error(&cluster, Some(OOM));
    let error = timeout(SECS(601), locker.acquire("r")).await.unwrap().unwrap_err();
    assert!(error.to_string().contains(OOM), "{error}");
}

#[tokio::test(start_paused = true)]
async fn loading_server_is_named_in_errors_and_states() {
    for (nodes, has_pending_release) in [(1, false), (1, true), (3, false)] {
        let cluster = seeded_cluster(nodes, 0);
        let client = cluster.client();
        let locker = connect_in(&client, with_ttl(SECS(60)).wait_timeout(SECS(8))).await;
        let guard = locker.acquire("held").await.unwrap();
        set_error(&cluster, Some(LOADING));
        let _guard = (!has_pending_release).then_some(guard);
        (0..nodes).for_each(|node| client.reset_link(node));
        let observer = Locker::builder().sim(&cluster).inspect_only().connect_lazy().unwrap();

        for message in [
            locker.acquire("r").await.unwrap_err().to_string(),
            locker.try_acquire("r").await.unwrap_err().to_string(),
            locker.wait_until_ready().await.unwrap_err().to_string(),
            locker.nodes()[0].state.to_string(),
            observer.nodes()[0].state.to_string(),
        ] {
            assert!(message.contains("is loading its data"), "{nodes} nodes: {message}");
            assert!(!message.contains("wait_until_ready"), "{message}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connect_and_jobs_wait_for_a_loading_server() {
    let cluster = seeded_cluster(1, 0);
    let load_for = async |duration| {
        set_error(&cluster, Some(LOADING));
        sleep(duration).await;
        set_error(&cluster, None);
    };
    let client = cluster.client();
    let ((), locker) = tokio::join!(load_for(SECS(3)), connect_in(&client, new_fleet()));
    assert!(locker.is_ready());

    let run_job = async {
        client.reset_link(0);
        sleep(MS(500)).await;
        locker.once("job", SECS(60), async |_| Ok::<_, RunError>(())).await
    };
    let _outcome = tokio::join!(load_for(SECS(1)), run_job).1.unwrap();
}

// After a reconnection, a renewal needs an inspection.
#[tokio::test(start_paused = true)]
async fn lock_survives_a_recovery_just_before_its_validity_ends() {
    for (seed, error) in (0..5).flat_map(|seed| [(seed, LOADING), (seed, BUSY)]) {
        let cluster = seeded_cluster(1, seed);
        let client = cluster.client();
        let locker = connect_in(&client, with_ttl(SECS(30))).await;
        let guard = locker.acquire("r").await.unwrap();
        set_error(&cluster, Some(error));
        client.reset_link(0);
        sleep(SECS(29)).await;
        set_error(&cluster, None);
        sleep(SECS(5)).await;
        guard.release().await.expect(error);
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_retries_releases_without_a_pause() {
    for seed in 0..10 {
        let cluster = seeded_cluster(1, seed);
        let locker = connect_with(&cluster, with_ttl(SECS(60))).await;
        let guard = locker.acquire("r").await.unwrap();
        set_error(&cluster, Some(BUSY));
        drop(guard);
        sleep(SECS(20)).await;
        set_error(&cluster, None);
        assert!(timeout(MS(600), locker.shutdown()).await.unwrap().unanswered.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn standby_leads_beside_a_candidate_whose_replies_are_slow() {
    for (nodes, one_way) in [1, 3].into_iter().flat_map(|n| [600, 900, 1_750].map(|ms| (n, ms))) {
        let cluster = seeded_cluster(nodes, 0);
        let client = cluster.client();
        let slow = connect_in(&client, with_ttl(SECS(10))).await;
        let standby = connect_with(&cluster, with_ttl(SECS(10))).await;
        (0..nodes).for_each(|node| client.set_link(node, LinkFaults::latency(one_way, one_way)));
        let lead = async |locker: &Locker| {
            locker.lead_with("r", async |_| sleep(SECS(1)).await).await.is_ok()
        };
        // Either may lead, because a distant candidate is not a broken one.
        let has_led = tokio::select! {
            has_led = lead(&slow) => has_led,
            has_led = async { sleep(SECS(3)).await; lead(&standby).await } => has_led,
            () = sleep(SECS(40)) => false,
        };
        assert!(has_led, "{nodes} nodes, {one_way} ms");
    }
}
