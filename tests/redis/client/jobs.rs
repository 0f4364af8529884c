//! Completion records on real servers.

use std::time::Duration;

use quorumlock::{Locker, LockerBuilder, Once, OnceError};

use crate::{
    logs::Logs,
    support::{
        Fleet, Proxy,
        checks::{all_vote, is_idle},
        client::{builder, connect_with},
        eventually,
        futures::eventually_async,
        timing::{HOUR, LIMIT, SECOND},
    },
};

const DONE: &str = "quorumlock:done:r";

fn worker(identity: &str) -> LockerBuilder {
    // A job waits up to one node timeout for a frozen node, which must not outlast its connection.
    builder().node_timeout(SECOND).identity(identity)
}

async fn once(locker: &Locker) -> Result<Once<u32>, OnceError<u32, String>> {
    locker.once("r", HOUR, async |_| Ok(7)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_node_receives_the_completion_record() {
    let fleet = Fleet::start(3);
    let (a, b) =
        (connect_with(&fleet, worker("pod-7")).await, connect_with(&fleet, worker("pod-8")).await);
    fleet[2].freeze();
    assert_eq!(once(&a).await, Ok(Once::Ran(7)));
    assert_eq!(once(&b).await, Ok(Once::AlreadyRan));
    fleet[2].thaw();
    // The repair needs the lock on the third node, where late requests may have left a key.
    let has_caught_up = |locker| all_vote(locker) && is_idle(locker);
    eventually("the third to catch up", LIMIT, || has_caught_up(&a) && has_caught_up(&b));
    assert_eq!(once(&b).await, Ok(Once::AlreadyRan));
    for server in &fleet {
        eventually("all to know", LIMIT, || server.exists(DONE));
        assert!(server.get(DONE).unwrap().ends_with("@pod-7"));
        let left = server.pttl(DONE);
        assert!((3_500_000..=3_600_000).contains(&left), "{left}");
        server.del(DONE);
    }
    assert_eq!(once(&b).await, Ok(Once::Ran(7)), "a manual reset lets the job run again");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_runs_over_a_110_ms_round_trip() {
    let fleet = Fleet::start(1);
    let proxy = Proxy::start(fleet[0].port());
    let locker = Locker::builder().new_fleet().urls(&proxy.url()).connect().await.unwrap();
    proxy.delay(Duration::from_millis(55));
    assert_eq!(
        [once(&locker).await, once(&locker).await],
        [Ok(Once::Ran(7)), Ok(Once::AlreadyRan)]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn record_is_copied_to_restarted_nodes_or_one_warning_names_the_permission() {
    let warnings = Logs::default();
    let _subscriber = warnings.capture_warnings();
    let fleet = Fleet::start(3);
    let builder =
        Locker::builder().new_fleet().nodes(fleet.urls()).ttl(2 * SECOND).node_timeout(SECOND);
    let locker = builder.connect().await.unwrap();
    assert_eq!(once(&locker).await, Ok(Once::Ran(7)));
    for server in &fleet {
        server.kill();
        server.restart();
        eventually("the copy", LIMIT, || server.exists(DONE));
    }
    fleet[0].command(&["ACL", "SETUSER", "default", "-scan"]);
    for _ in 0..2 {
        fleet[1].kill();
        fleet[1].restart();
        eventually("the readmission", LIMIT, || fleet[1].calls("scan") > 0 && all_vote(&locker));
    }
    let count = || warnings.messages().iter().filter(|text| text.contains("+scan")).count();
    eventually("the warning", LIMIT, || count() > 0);
    assert_eq!(count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn balancing_reads_no_ttls() {
    let fleet = Fleet::start(1);
    let settings = builder().urls(&fleet[0].url()).ttl(LIMIT).max_ttl(LIMIT);
    let locker = settings.connect().await.unwrap();
    let (started, mut terms) = tokio::sync::watch::channel(0);
    let leading = locker.lead_partitions("orders", 100, async |_, _| {
        started.send_modify(|terms| *terms += 1);
        std::future::pending::<()>().await;
    });

    let one_round = async {
        terms.wait_for(|terms| *terms == 100).await.unwrap();
        let (reads, ttl_reads) = (fleet[0].calls("mget"), fleet[0].calls("pttl"));
        eventually_async("a round", LIMIT, || fleet[0].calls("mget") > reads).await;
        fleet[0].calls("pttl") - ttl_reads
    };
    tokio::select! {
        error = leading => panic!("{error:?}"),
        ttl_reads = one_round => assert!(ttl_reads < 100, "{ttl_reads}"),
    }
}
