//! `connect`, and the first calls of a lazy client, wait for a quarantine that blocks a quorum.

use std::{assert_matches, time::Duration};

use futures::future::join_all;
use quorumlock::{
    ConnectError, Locker, LockerBuilder, NodeState, Once,
    sim::{LinkFaults, Persistence, SimCluster},
};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect, connect_with, new_cluster, new_fleet, seeded_cluster, timed},
    logs::Logs,
    support::timing::{MS, SECS},
};

/// Slack for the drift allowance of 10 s, inspections and round trips.
const SHORT_DELAY: Duration = Duration::from_millis(500);
const NEW_FLEET_ADVICE: &str = "in tests only, new_fleet()";

/// Returns servers that have restarted with their data, after a client with this `max_ttl` used them.
async fn restarted(nodes: usize, max_ttl: Duration) -> SimCluster {
    let cluster = new_cluster(nodes);
    connect_with(&cluster, new_fleet().max_ttl(max_ttl)).await.shutdown().await;
    for node in 0..nodes {
        cluster.set_persistence(node, Persistence::Always);
        cluster.crash(node);
        cluster.restart(node);
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn first_try_on_new_servers_succeeds_after_one_logged_wait() {
    type Options = fn(LockerBuilder) -> LockerBuilder;
    let cases: [(Options, Duration); 5] = [
        (|builder| builder, SECS(10)),
        (|builder| builder.connect_timeout(MS(500)), SECS(10)),
        (|builder| builder.ttl(SECS(2)).max_ttl(SECS(2)), SECS(2)),
        (|builder| builder.max_ttl(SECS(60)), MS(60_500)),
        (LockerBuilder::new_fleet, Duration::ZERO),
    ];
    for (options, expected) in cases {
        for (nodes, is_lazy) in [(1, false), (1, true), (3, false), (3, true)] {
            let warnings = Logs::default();
            let _default = warnings.capture_warnings();
            let cluster = new_cluster(nodes);
            let builder = options(Locker::builder().sim(&cluster));
            let locker = if is_lazy { builder.connect_lazy() } else { builder.connect().await };
            drop(locker.unwrap().try_acquire("r").await.unwrap());

            let waited = cluster.now();
            assert!((expected..expected + SHORT_DELAY).contains(&waited), "{waited:?}");
            let logged = warnings.messages();
            assert_eq!(logged.len(), usize::from(!expected.is_zero()), "{logged:?}");
            assert!(logged.iter().all(|text| text.contains(NEW_FLEET_ADVICE)), "{logged:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_first_calls_share_one_warning() {
    let warnings = Logs::default();
    let _default = warnings.capture_warnings();
    let cluster = new_cluster(1);
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    for _ in 0..10 {
        timeout(MS(500), locker.try_acquire("r")).await.unwrap_err();
    }
    drop(locker.try_acquire("r").await.unwrap());
    assert_eq!(warnings.messages().len(), 1, "{:?}", warnings.messages());
}

#[tokio::test(start_paused = true)]
async fn connect_waits_after_a_restart_without_recommending_new_fleet() {
    let cluster = restarted(1, SECS(10)).await;
    let warnings = Logs::default();
    let _default = warnings.capture_warnings();
    assert!(connect_with(&cluster, Locker::builder()).await.is_ready());

    let [warning] = &*warnings.messages() else { panic!("{:?}", warnings.messages()) };
    assert!(warning.contains("in a restart") && !warning.contains("new_fleet"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn connect_only_awaits_a_quarantine_within_max_ttl_plus_7_s_and_67_s() {
    // Each quarantine lasts 1% longer than the recorded TTL.
    for (recorded, max_ttl, is_awaited) in [
        (16, 10, true),
        (17, 10, false),
        (10, 2, true),
        (66, 66, true),
        (67, 67, false),
        (3_600, 3_600, false),
    ] {
        let cluster = restarted(1, SECS(recorded)).await;
        let settings = Locker::builder().ttl(SECS(2)).max_ttl(SECS(max_ttl));
        let (locker, waited) = timed(connect_with(&cluster, settings)).await;
        assert_eq!(locker.is_ready(), is_awaited, "{recorded} s");
        assert_eq!(waited > SHORT_DELAY, is_awaited, "{recorded} s: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn connect_awaits_a_quarantined_node_only_if_the_quorum_needs_it() {
    for is_needed in [false, true] {
        let cluster = new_cluster(3);
        connect(&cluster).await.shutdown().await;
        cluster.flush_all(0);
        let process = cluster.client();
        if is_needed {
            process.set_link(1, LinkFaults::partitioned());
        }
        let (locker, waited) = timed(Locker::builder().sim_client(&process).connect()).await;
        assert!(locker.unwrap().is_ready());
        assert_eq!(waited > SHORT_DELAY, is_needed, "{waited:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn clients_that_start_together_can_lock_once_connected() {
    for (seed, late_by) in (0..12).zip([0, 500, 2_000, 9_000].into_iter().cycle()) {
        let cluster = seeded_cluster(3, seed);
        cluster.crash(2);
        let last_node = async {
            sleep(MS(late_by)).await;
            cluster.restart(2);
        };
        let start = async |after: u64| {
            sleep(MS(after)).await;
            let process = cluster.client();
            (0..3).for_each(|node| process.set_link(node, LinkFaults::latency(1, 1 + seed)));
            let locker = Locker::builder().sim_client(&process).connect().await.unwrap();
            let guard = locker.try_acquire(&after.to_string()).await;
            assert!(guard.is_ok(), "seed {seed}, after {after} ms: {guard:?}");
        };
        tokio::join!(last_node, join_all([0, 1, 30, 1_500, 6_000, 10_100].map(start)));
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_gives_up_on_new_servers_names_both_remedies() {
    let cluster = new_cluster(1);
    // The startup ends with the failed connection, so later attempts do not wait.
    cluster.crash(0);
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    locker.try_acquire("r").await.unwrap_err();
    cluster.restart(0);
    sleep(SECS(2)).await;

    let error = locker.try_acquire("r").await.unwrap_err().to_string();
    assert!(error.contains(NEW_FLEET_ADVICE) && error.contains("wait_until_ready()"), "{error}");
    let (ready, guard) = tokio::join!(locker.wait_until_ready(), locker.acquire("r"));
    assert!(ready.is_ok() && guard.is_ok() && cluster.now() > MS(10_100));
}

#[tokio::test(start_paused = true)]
async fn inspecting_client_never_waits_and_reports_unused_servers_as_ready() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let inspect = || connect_with(&cluster, Locker::builder().inspect_only());
        assert!(inspect().await.is_ready());

        let _locking = Locker::builder().sim(&cluster).connect_lazy().unwrap();
        sleep(MS(100)).await;
        assert!(!inspect().await.is_ready(), "the quarantine has begun");
        assert!(cluster.now() < SHORT_DELAY);
    }
}

#[tokio::test(start_paused = true)]
async fn clock_step_does_not_end_the_wait() {
    let cluster = new_cluster(1);
    let step = async {
        sleep(MS(500)).await;
        cluster.jump_clock(0, 600_000);
    };
    let (locker, ()) = tokio::join!(connect_with(&cluster, Locker::builder()), step);
    assert!(locker.is_ready() && cluster.now() > MS(10_100));
}

#[tokio::test(start_paused = true)]
async fn wait_outlasts_a_reset_connection_and_a_stall() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let process = cluster.client();
        let faults = async {
            sleep(SECS(3)).await;
            (0..nodes).for_each(|node| process.reset_link(node));
            sleep(SECS(2)).await;
            (0..nodes).for_each(|node| cluster.freeze(node));
            sleep(SECS(3)).await;
            (0..nodes).for_each(|node| cluster.thaw(node));
        };
        let (locker, ()) = tokio::join!(Locker::builder().sim_client(&process).connect(), faults);
        drop(locker.unwrap().try_acquire("r").await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn wait_fails_one_connect_timeout_after_the_server_dies() {
    let cluster = new_cluster(1);
    let crash = async {
        sleep(SECS(2)).await;
        cluster.crash(0);
    };
    let (result, ()) = tokio::join!(Locker::builder().sim(&cluster).connect(), crash);
    assert_matches!(result, Err(ConnectError::NoQuorum { connected: 0, .. }));
    assert!((SECS(7)..SECS(7) + SHORT_DELAY).contains(&cluster.now()), "{:?}", cluster.now());
}

#[tokio::test(start_paused = true)]
async fn wait_is_bounded_if_the_quarantine_keeps_restarting() {
    let cluster = new_cluster(1);
    let flushes = async {
        for _ in 0..10 {
            sleep(SECS(3)).await;
            cluster.flush_all(0);
        }
    };
    let ((locker, waited), ()) =
        tokio::join!(timed(connect_with(&cluster, Locker::builder())), flushes);
    assert!(!locker.is_ready() && waited < SECS(17) + SHORT_DELAY, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn first_call_of_a_lazy_client_ends_with_its_server_or_its_shutdown() {
    for is_shutdown in [false, true] {
        let cluster = new_cluster(1);
        let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
        let end = async {
            sleep(SECS(2)).await;
            if is_shutdown {
                locker.shutdown().await;
            } else {
                cluster.crash(0);
            }
        };
        let ((result, waited), ()) = tokio::join!(timed(locker.try_acquire("r")), end);
        assert!(result.is_err() && waited < SECS(2) + SHORT_DELAY, "{result:?} after {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn connect_awaits_any_node_whose_quarantine_is_about_to_end() {
    let cluster = new_cluster(3);
    let _first = connect(&cluster).await;
    cluster.flush_all(0);
    let _second = connect_with(&cluster, Locker::builder()).await;
    sleep(MS(9_500)).await;

    let late = connect_with(&cluster, Locker::builder()).await;
    assert!(late.nodes().iter().all(|node| node.state == NodeState::Voting), "{late:?}");
}

#[tokio::test(start_paused = true)]
async fn call_that_is_no_longer_polled_does_not_block_a_lazy_client() {
    let cluster = new_cluster(3);
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    let mut parked = Box::pin(locker.acquire("parked"));
    timeout(SECS(1), &mut parked).await.unwrap_err();
    assert!(timeout(SECS(10), locker.try_acquire("r")).await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_quarantine_does_not_cost_a_timer_its_next_period() {
    let period = SECS(60);
    let run =
        async |locker: &Locker| locker.once_per("job", period, async |_| Ok::<(), ()>(())).await;
    // A call that does not directly follow the wait is dated at its own time.
    for (is_lazy, idle, next) in [
        (false, SECS(1), Once::Ran(())),
        (true, SECS(1), Once::Ran(())),
        (false, SECS(7), Once::AlreadyRan),
    ] {
        let cluster = restarted(3, SECS(10)).await;
        let next_tick = sleep(period);
        let builder = Locker::builder().sim(&cluster);
        let locker =
            if is_lazy { builder.connect_lazy() } else { builder.connect().await }.unwrap();
        locker.holder("other").await.unwrap();
        sleep(idle).await;
        assert_eq!(run(&locker).await, Ok(Once::Ran(())));

        next_tick.await;
        assert_eq!(run(&connect(&cluster).await).await, Ok(next));
    }
}

#[tokio::test(start_paused = true)]
async fn idle_time_of_a_lazy_client_does_not_shorten_a_cooldown() {
    let cluster = restarted(3, SECS(10)).await;
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    sleep(SECS(9)).await;
    locker.holder("other").await.unwrap();
    let ran = locker.once_per("job", SECS(60), async |_| Ok::<(), ()>(())).await;
    assert_eq!(ran, Ok(Once::Ran(())));
    assert!(locker.completion_ttl("job").await.unwrap() > Some(SECS(52)));
}

#[tokio::test(start_paused = true)]
async fn call_long_after_the_wait_gets_the_full_cooldown() {
    let cluster = restarted(3, SECS(10)).await;
    let locker = Locker::builder().sim(&cluster).connect().await.unwrap();
    sleep(SECS(7)).await;
    let ran = locker.once_per("job", SECS(60), async |_| Ok::<(), ()>(())).await;
    assert_eq!(ran, Ok(Once::Ran(())));
    assert!(locker.completion_ttl("job").await.unwrap() > Some(SECS(53)));
}

#[tokio::test(start_paused = true)]
async fn time_without_a_poll_does_not_shorten_a_cooldown() {
    let cluster = restarted(3, SECS(10)).await;
    let locker = Locker::builder().sim(&cluster).connect_lazy().unwrap();
    let mut parked = Box::pin(locker.holder("other"));
    timeout(SECS(1), &mut parked).await.unwrap_err();
    sleep(SECS(120)).await;
    parked.await.unwrap();

    let ran = locker.once_per("job", SECS(600), async |_| Ok::<(), ()>(())).await;
    assert_eq!(ran, Ok(Once::Ran(())));
    assert!(locker.completion_ttl("job").await.unwrap() > Some(SECS(530)));
}
