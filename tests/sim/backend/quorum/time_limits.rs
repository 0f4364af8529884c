//! A failing quorum extends an acquisition's wait timeout by only a few node timeouts.

use std::time::Duration;

use futures::future::join;
use quorumlock::{Locker, sim::LinkFaults};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::seeded_cluster,
    support::timing::{HOUR, MS},
};

const WAIT: Duration = Duration::from_millis(100);
const NODE_TIMEOUT: Duration = Duration::from_millis(50);

/// Runs `call` with each fault, which begins in one of its first three round trips.
async fn assert_ends_within(limit: Duration, call: impl AsyncFn(&Locker)) {
    let mut lossy = LinkFaults::default();
    lossy.lose_reply = 50;
    for link in [LinkFaults::partitioned(), LinkFaults::latency(20, 30), lossy] {
        for onset in [0, 2, 4] {
            let cluster = seeded_cluster(3, onset);
            let client = cluster.client();
            let builder = Locker::builder().new_fleet().sim_client(&client);
            let locker =
                builder.wait_timeout(WAIT).node_timeout(NODE_TIMEOUT).connect().await.unwrap();
            let fault = async {
                if onset > 0 {
                    sleep(MS(onset)).await;
                }
                (0..2).for_each(|node| client.set_link(node, link));
            };
            let ((), result) = join(fault, timeout(limit, Box::pin(call(&locker)))).await;
            assert!(result.is_ok(), "{link:?} after {onset} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn single_lock_exceeds_its_wait_by_at_most_three_node_timeouts() {
    let limit = WAIT + NODE_TIMEOUT * 3;
    assert_ends_within(limit, async |locker| drop(locker.acquire("r").await)).await;
    assert_ends_within(limit, async |locker| drop(locker.acquire_fenced("r").await)).await;
}

#[tokio::test(start_paused = true)]
async fn recipes_exceed_their_wait_by_at_most_six_node_timeouts() {
    let limit = WAIT + NODE_TIMEOUT * 6;
    assert_ends_within(limit, async |locker| drop(locker.permit("r", 2).await)).await;
    assert_ends_within(limit, async |locker| drop(locker.acquire_shared("r").await)).await;
    assert_ends_within(limit, async |locker| drop(locker.acquire_fenced("r").await)).await;
}

#[tokio::test(start_paused = true)]
async fn detach_and_resume_keep_their_limits() {
    let detach_limit = NODE_TIMEOUT * 2 + Duration::from_secs(2);
    let resume_limit = WAIT + NODE_TIMEOUT * 3;
    assert_ends_within(HOUR, async |locker| {
        let Ok(guard) = locker.acquire("r").await else { return };
        let detached = timeout(detach_limit, guard.detach(HOUR)).await.expect("a timely detach");
        let Ok(ticket) = detached else { return };
        drop(timeout(resume_limit, locker.resume(&ticket)).await.expect("a timely resume"));
    })
    .await;
}
