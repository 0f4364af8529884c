//! Clients for tests on real Redis servers.

use quorumlock::{Locker, LockerBuilder};

use super::{
    Fleet,
    checks::all_vote,
    futures::eventually_async,
    timing::{GENEROUS_TIMEOUT, LIMIT},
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
