//! The limit on TTLs, and programs that disagree on it.

use std::assert_matches;

use quorumlock::{
    AcquireError, ConnectError, ExtendError, LockOptions, Locker, OptionsError,
    sim::{LinkFaults, Persistence},
};
use tokio::time::sleep;

use crate::{
    fixture::{connect, connect_with, new_cluster, new_fleet, one_client, process_with, timed},
    logs::Logs,
    support::timing::{MS, SECS},
};

#[tokio::test(start_paused = true)]
async fn ttl_above_10_s_needs_max_ttl() {
    let (cluster, locker) = one_client(3).await;
    let ttl = MS(10_001);
    let too_long = OptionsError::TtlTooLong { ttl, max_ttl: SECS(10) };
    let message = too_long.to_string();
    assert!(message.contains("renew themselves") && message.contains("every program"), "{message}");

    let by_builder = Locker::builder().sim(&cluster).ttl(ttl).connect().await;
    assert_eq!(by_builder.unwrap_err(), ConnectError::Options(too_long.clone()));
    let by_call = locker.with_options(LockOptions::new().ttl(ttl)).acquire("r").await;
    assert_eq!(by_call.unwrap_err(), AcquireError::Options(too_long.clone()));
    let by_extension = locker.acquire("r").await.unwrap().extend(ttl).await;
    assert_eq!(by_extension, Err(ExtendError::Options(too_long)));
}

#[tokio::test(start_paused = true)]
async fn backend_without_a_quarantine_allows_60_s() {
    let connect = |ttl| Locker::builder().urls("memory://").ttl(ttl).existing_fleet().connect();
    drop(connect(SECS(60)).await.unwrap().acquire("r").await.unwrap());
    connect(MS(60_001)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn max_ttl_is_recorded_at_connect_and_adopted_only_for_quarantines() {
    let cluster = new_cluster(1);
    connect_with(&cluster, new_fleet().max_ttl(SECS(60))).await.shutdown().await;
    let warnings = Logs::default();
    let _default = warnings.capture_warnings();
    let smaller = connect_with(&cluster, Locker::builder()).await;

    let long = smaller.with_options(LockOptions::new().ttl(SECS(60))).acquire("r").await;
    assert_matches!(long, Err(AcquireError::Options(_)));

    cluster.flush_all(0);
    smaller.try_acquire("r").await.unwrap_err();
    let (ready, waited) = timed(smaller.wait_until_ready()).await;
    assert!(ready.is_ok() && waited > SECS(60), "{ready:?} after {waited:?}");

    let logged = warnings.messages().into_iter().filter(|text| text.contains("same max_ttl"));
    assert_eq!(logged.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn equal_or_larger_max_ttl_and_inspection_are_not_reported() {
    let cluster = new_cluster(3);
    let warnings = Logs::default();
    let _default = warnings.capture_warnings();
    connect(&cluster).await.shutdown().await;
    let _first = connect_with(&cluster, Locker::builder().max_ttl(SECS(30))).await;
    let _second = connect_with(&cluster, Locker::builder().max_ttl(SECS(30))).await;
    let _observer = connect_with(&cluster, Locker::builder().inspect_only()).await;
    sleep(SECS(20)).await;
    assert_eq!(warnings.messages(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn new_client_raises_a_running_quarantine_to_its_max_ttl() {
    let cluster = new_cluster(3);
    let smaller = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    sleep(SECS(5)).await;
    let _larger = Locker::builder().sim(&cluster).max_ttl(SECS(30)).connect_lazy().unwrap();

    sleep(SECS(25)).await;
    assert!(!smaller.is_ready());
    sleep(SECS(1)).await;
    assert!(smaller.is_ready(), "the quarantine keeps its start");
}

#[tokio::test(start_paused = true)]
async fn only_a_shared_max_ttl_protects_a_long_lock_that_no_reachable_node_has_recorded() {
    for is_shared in [false, true] {
        let cluster = new_cluster(3);
        connect(&cluster).await.shutdown().await;
        cluster.set_persistence(2, Persistence::Always);
        cluster.crash(2);
        let long = Locker::builder().ttl(SECS(60)).max_ttl(SECS(60));
        let (process, holder) = process_with(&cluster, long).await;
        let guard = holder.acquire("r").await.unwrap();
        (0..3).for_each(|node| process.set_link(node, LinkFaults::partitioned()));
        (0..2).for_each(|node| cluster.crash(node));
        (1..3).for_each(|node| cluster.restart(node));

        let max_ttl = if is_shared { SECS(60) } else { SECS(10) };
        let rival = connect_with(&cluster, Locker::builder().max_ttl(max_ttl)).await;
        let _second = rival.acquire("r").await.unwrap();
        assert_eq!(guard.is_lost(), is_shared);
    }
}
