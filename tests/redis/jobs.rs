//! Completion records on real servers.

use std::time::Duration;

use quorumlock::{Once, OnceError, Redlock};

use crate::support::{Fleet, aftermath::all_vote, eventually};

const SOON: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3600);
const DONE: &str = "quorumlock:done:r";

async fn connect(fleet: &Fleet, identity: &str) -> Redlock {
    let builder = Redlock::builder().new_fleet().node_timeout(Duration::from_secs(1));
    let redlock = builder.identity(identity).nodes(fleet.urls()).connect().await.unwrap();
    eventually("all nodes", SOON, || all_vote(&redlock));
    redlock
}

async fn once(redlock: &Redlock) -> Result<Once<u32>, OnceError<u32, String>> {
    redlock.once("r", HOUR, async |_| Ok(7)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_node_receives_the_completion_record() {
    let fleet = Fleet::start(3);
    let (a, b) = (connect(&fleet, "pod-7").await, connect(&fleet, "pod-8").await);
    fleet[2].freeze();
    assert_eq!(once(&a).await, Ok(Once::Ran(7)));
    assert_eq!(once(&b).await, Ok(Once::AlreadyRan));
    fleet[2].thaw();
    eventually("the third to vote", SOON, || all_vote(&b));
    assert_eq!(once(&b).await, Ok(Once::AlreadyRan));
    for server in &fleet {
        eventually("all to know", SOON, || server.exists(DONE));
        assert!(server.get(DONE).unwrap().ends_with("@pod-7"));
        let left = server.pttl(DONE);
        assert!((3_500_000..=3_600_000).contains(&left), "{left}");
        server.del(DONE);
    }
    assert_eq!(once(&b).await, Ok(Once::Ran(7)), "a manual reset lets the job run again");
}
