//! Stalls, retries and restarts neither skip nor repeat `once` and `once_per`.

use std::{fmt, time::Duration};

use futures::future::join_all;
use quorumlock::{
    LockGuard, Once, OnceError,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    fixture::{DONE, QUARANTINE, new_cluster, once, process, recorded_on, seeded_cluster},
    support::timing::{HOUR, MS},
};

async fn stall(cluster: &SimCluster, duration: Duration) {
    (0..cluster.len()).for_each(|node| cluster.freeze(node));
    sleep(duration).await;
    (0..cluster.len()).for_each(|node| cluster.thaw(node));
}

async fn restart(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.restart(node);
    sleep(2 * QUARANTINE).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn stall_at_any_point_neither_skips_nor_repeats_the_job() {
    for seed in 0..180_u64 {
        let cluster = seeded_cluster(if seed % 2 == 0 { 1 } else { 3 }, seed);
        let replicas = join_all((0..3).map(|_| process(&cluster))).await;
        for (client, _) in &replicas {
            (0..cluster.len()).for_each(|node| client.set_link(node, LinkFaults::latency(0, 4)));
        }
        let fault = async {
            sleep(MS(seed / 2)).await;
            stall(&cluster, MS(300 + seed % 3 * 1_100)).await;
        };
        let ((), results) =
            tokio::join!(fault, join_all(replicas.iter().map(|(_, locker)| once(locker))));
        let ran = results.iter().filter(|result| **result == Ok(Once::Ran(7))).count();
        assert!(ran == 1 && results.iter().all(Result::is_ok), "seed {seed}: {results:?}");
        sleep(MS(1_000)).await;
        assert_eq!(once(&replicas[0].1).await, Ok(Once::AlreadyRan), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn record_is_written_after_cancellation_and_before_shutdown() {
    for shuts_down in [false, true] {
        let cluster = new_cluster(1);
        let (_, locker) = process(&cluster).await;
        let job = locker.once("r", HOUR, async |_| {
            cluster.freeze(0);
            // The timeout marks the node as unresponsive, so the first write is not even sent.
            locker.try_acquire("other").await.unwrap_err();
            Ok::<(), ()>(())
        });
        timeout(MS(1_200), job).await.unwrap_err();
        if shuts_down {
            timeout(MS(100), locker.shutdown()).await.unwrap_err();
        }
        cluster.thaw(0);
        let (_, next) = process(&cluster).await;
        let _guard = timeout(MS(1_000), next.acquire("r")).await.unwrap().unwrap();
        assert_eq!(recorded_on(&cluster), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_does_not_cost_the_next_period() {
    let cluster = new_cluster(3);
    let ((_, a), (_, b)) = (process(&cluster).await, process(&cluster).await);
    let (period, started) = (MS(60_000), Instant::now());
    let failing = async |_: &mut LockGuard| {
        sleep(MS(7_000)).await;
        Err::<(), ()>(())
    };
    assert_eq!(a.once_per("r", period, failing).await, Err(OnceError::Body(())));
    for (at_ms, expected) in [
        (7_100, Once::Ran(())),
        (53_000, Once::AlreadyRan),
        (60_000, Once::Ran(())),
        (113_000, Once::AlreadyRan),
    ] {
        sleep_until(started + MS(at_ms)).await;
        assert_eq!(
            b.once_per("r", period, async |_| Ok::<(), ()>(())).await,
            Ok(expected),
            "{at_ms}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_node_is_awaited_only_if_the_others_may_have_lost_the_record() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    cluster.freeze(2);
    assert_eq!(timeout(MS(600), once(&locker)).await, Ok(Ok(Once::Ran(7))));
    cluster.thaw(2);
    for node in [0, 1] {
        restart(&cluster, node).await;
    }
    // As if no client had been able to copy it.
    (0..2).for_each(|node| cluster.delete_key(node, DONE));
    cluster.freeze(2);
    let thaw = async {
        sleep(MS(1_500)).await;
        cluster.thaw(2);
    };
    assert_eq!(tokio::join!(once(&locker), thaw).0, Ok(Once::AlreadyRan));

    cluster.crash(2);
    assert_eq!(locker.once("other", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::Ran(())));
}

#[tokio::test(start_paused = true)]
async fn records_survive_a_rolling_restart_with_their_ttl() {
    let cluster = new_cluster(3);
    let ((_, locker), _second) = (process(&cluster).await, process(&cluster).await);
    for job in 0..40 {
        let _outcome =
            locker.once(&job.to_string(), HOUR, async |_| Ok::<(), ()>(())).await.unwrap();
    }
    let _outcome = once(&locker).await.unwrap();
    let written = Instant::now();
    for node in 0..3 {
        restart(&cluster, node).await;
    }
    assert_eq!(locker.completions().await.unwrap().len(), 41);
    for node in 0..3 {
        let total = MS(cluster.pttl(node, DONE).unsigned_abs()) + written.elapsed();
        assert!(total.abs_diff(HOUR) < MS(100), "{total:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn copying_waits_for_the_lock_and_does_not_undo_a_reset() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    let _outcome = once(&locker).await.unwrap();
    let guard = locker.acquire("r").await.unwrap();
    restart(&cluster, 0).await;
    assert_eq!(recorded_on(&cluster), [1, 2]);
    assert_eq!(locker.delete_completion("r").await, Ok(true));
    guard.release().await.unwrap();
    sleep(MS(60_000)).await;
    assert!(recorded_on(&cluster).is_empty());
}

#[test]
fn job_error_is_displayed_with_its_cause() {
    struct Chain;
    impl fmt::Display for Chain {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str(if f.alternate() { "upload: disk full" } else { "upload" })
        }
    }
    assert!(OnceError::<(), Chain>::Body(Chain).to_string().ends_with("disk full"));
}

#[tokio::test(start_paused = true)]
async fn outage_or_late_retry_does_not_cost_the_next_period() {
    for is_outage in [true, false] {
        let cluster = new_cluster(1);
        let (client, locker) = process(&cluster).await;
        client.set_link(0, LinkFaults::latency(1, 1));
        let (period, started) = (MS(60_000), Instant::now());
        let run =
            async |result: Result<(), ()>| locker.once_per("r", period, async |_| result).await;
        let first = if is_outage {
            tokio::join!(stall(&cluster, MS(12_000)), run(Ok(()))).1
        } else {
            run(Err(())).await.unwrap_err();
            sleep(MS(53_000)).await;
            let slow = async |_: &mut LockGuard| {
                sleep(MS(3_000)).await;
                Ok(())
            };
            locker.once_per("r", period, slow).await
        };
        assert_eq!([first, run(Ok(())).await], [Ok(Once::Ran(())), Ok(Once::AlreadyRan)]);
        sleep_until(started + period).await;
        assert_eq!(run(Ok(())).await, Ok(Once::Ran(())), "outage: {is_outage}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_read_of_the_record_does_not_repeat_the_job() {
    for policy in ["noeviction", "volatile-lru"] {
        for delay in 0..40 {
            let cluster = new_cluster(1);
            cluster.set_eviction_policy(0, policy);
            let (client, locker) = process(&cluster).await;
            assert_eq!(once(&locker).await, Ok(Once::Ran(7)));
            client.set_link(0, LinkFaults::latency(4, 4));
            let fault = async {
                sleep(MS(delay)).await;
                cluster.set_error(0, Some("BUSY Redis is busy running a script"));
                sleep(MS(30)).await;
                cluster.set_error(0, None);
            };
            let ((), result) = tokio::join!(fault, once(&locker));
            assert_eq!(result, Ok(Once::AlreadyRan), "{policy}, after {delay} ms");
        }
    }
}
