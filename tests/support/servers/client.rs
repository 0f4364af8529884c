//! Clients for tests on real servers.

use std::thread;

use quorumlock::{Locker, LockerBuilder};
use tokio::runtime;

use super::{
    Fleet,
    checks::all_vote,
    futures::eventually_async,
    timing::{GENEROUS_TIMEOUT, LIMIT, SECOND},
};

/// A builder for empty servers, with timeouts that tolerate a busy machine.
pub fn builder() -> LockerBuilder {
    Locker::builder().new_fleet().node_timeout(GENEROUS_TIMEOUT).connect_timeout(LIMIT)
}

/// Connects, and waits until all nodes vote instead of only a quorum.
pub async fn connect_all(builder: LockerBuilder) -> Locker {
    let locker = builder.connect().await.expect("a quorum");
    eventually_async("all nodes to vote", LIMIT, || all_vote(&locker)).await;
    locker
}

/// Connects to all servers of the fleet, with the settings of [`builder`].
pub async fn connect(fleet: &Fleet) -> Locker {
    connect_all(builder().nodes(fleet.urls())).await
}

/// Connects to all servers of the fleet.
pub async fn connect_with(fleet: &Fleet, settings: LockerBuilder) -> Locker {
    connect_all(settings.nodes(fleet.urls())).await
}

/// Admits empty servers, so that clients with default settings find no quarantine. Blocks, also inside
/// a runtime.
pub fn start_fleet(urls: &str) {
    start_fleet_with(Locker::builder().urls(urls));
}

/// Like [`start_fleet`], for servers that need further settings.
pub fn start_fleet_with(settings: LockerBuilder) {
    // The servers record this `max_ttl`, which must not lengthen the test's quarantines.
    let settings = settings.new_fleet().ttl(SECOND).max_ttl(SECOND).connect_timeout(LIMIT);
    let admit = move || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { drop(connect_all(settings).await.shutdown().await) });
    };
    thread::spawn(admit).join().unwrap();
}

/// Starts Redis servers on which clients with default settings find no quarantine.
pub fn used_fleet(nodes: usize) -> Fleet {
    let fleet = Fleet::start(nodes);
    start_fleet(&fleet.urls().join(","));
    fleet
}
