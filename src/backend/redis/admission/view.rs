//! What a client has seen of its nodes.

use std::time::Duration;

use crate::{
    backend::redis::protocol::{Facts, Marker},
    runtime::clock::Moment,
};

/// What a client has seen of one node.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) info: Facts,
    /// The marker among the facts; `None` also if what is there is none.
    pub(crate) marker: Option<Marker>,
    /// A moment at which the node had waited for `waited`, at least, under this marker.
    pub(crate) since: Moment,
    pub(crate) waited: Duration,
    /// When the look was asked for that these facts come from.
    pub(crate) requested_at: Moment,
    /// Whether it can be asked now.
    pub(crate) is_reachable: bool,
}

impl Observation {
    /// The facts of a look that was asked for at `asked_at` and answered `now`.
    ///
    /// The wait goes on while the marker is the same. It is counted by our clock: a server's `uptime_in_seconds`
    /// follows its wall clock, and a step of an hour would end the wait.
    pub(crate) fn new(
        info: Facts,
        before: Option<&Self>,
        requested_at: Moment,
        now: Moment,
    ) -> Self {
        let marker = info.marker.as_deref().and_then(Marker::parse);
        let id = |marker: &Option<Marker>| marker.as_ref().map(|marker| marker.id.clone());
        let same = before.filter(|observed| id(&observed.marker) == id(&marker));
        let (since, waited) = match same {
            Some(observed) if observed.waited(now) >= info.waited => {
                (observed.since, observed.waited)
            }
            _ => (now, info.waited),
        };
        Self { info, marker, since, waited, requested_at, is_reachable: true }
    }

    /// For how long the node has waited at least.
    pub(crate) fn waited(&self, now: Moment) -> Duration {
        self.waited.saturating_add(now.since(self.since))
    }

    /// When it will have waited for so long.
    pub(super) fn has_waited_at(&self, wait: Duration) -> Moment {
        self.since.plus(wait.saturating_sub(self.waited))
    }

    /// At least the largest number that the node has granted or learned.
    ///
    /// A look reads the max before the marker. A node that forgot, and was admitted in between, had
    /// nothing yet when the one was read, and the other says what it learned.
    pub(super) fn largest(&self) -> Option<u64> {
        let floor = self.marker.as_ref().map_or(0, |marker| marker.floor);
        self.info.max.map(|max| max.max(floor))
    }
}

/// What is known of the fleet by a client that has seen one of its nodes admitted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    pub(crate) since: Moment,
    pub(crate) longest_ttl_ms: u64,
}

/// The markers of nodes that are admitted together. They get one floor, so that the first token of a resource takes
/// one round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bootstrapped {
    pub(super) ids: Vec<String>,
    pub(super) floor: u64,
}

/// What is known of all nodes, by place.
#[derive(Clone, Debug, Default)]
pub(crate) struct FleetView {
    pub(crate) nodes: Vec<Option<Observation>>,
    /// Nodes to which an attempt to connect has failed.
    pub(crate) unreachable: Vec<bool>,
    /// The longest ttl that this client asks for.
    pub(crate) wanted_ms: u64,
    pub(crate) known: Option<Known>,
    /// With what the nodes of a new fleet begin, once that is settled.
    pub(crate) bootstrapped: Bootstrapped,
    /// Where a marker of this fleet has been seen.
    pub(crate) had_own: Vec<bool>,
    /// Nodes that were not looked at since have to be looked at.
    pub(crate) inspect_after: Option<Moment>,
}

impl FleetView {
    /// What is known of a node that can be asked.
    pub(super) fn reachable(&self, index: usize) -> Option<&Observation> {
        self.nodes.get(index)?.as_ref().filter(|observed| observed.is_reachable)
    }

    /// At least the largest number that any node has granted or learned.
    pub(super) fn largest(&self) -> u64 {
        self.nodes.iter().flatten().filter_map(Observation::largest).max().unwrap_or(0)
    }
}
