//! Which nodes may vote: only those that remember what they granted. Pure: facts in, a verdict out.
//!
//! A master that crashed and came back empty would grant a lock that is still held. So a node that may have
//! forgotten locks does not vote before they have ended, and the clients see to that by themselves.
//!
//! Invariants:
//!
//! 1. A node votes for one process and one set of data: it grants only while the marker of its admission is there.
//! 2. A node that may have forgotten waits for the longest ttl and the drift. Clients count that by their own
//!    clocks, from when they saw the waiting marker. An admission replaces that marker, and never an empty place.
//! 3. No client asks for a longer ttl than the marker says.
//! 4. All clients that vote on a node have the same list of nodes.

mod view;
mod refusal;
mod bootstrap;
mod median_clock;
pub(crate) mod registry;
#[cfg(test)]
mod tests;

use std::{fmt, time::Duration};

pub(crate) use self::{
    refusal::Refusal,
    view::{Bootstrapped, FleetView, Known, Observation},
};

use super::protocol::{FleetKeys, MarkState, Marker, fencing};
use crate::{
    runtime::clock::Moment,
    types::{fencing_token::FencingToken, node::NodeName, options::millis, validity::ClockDrift},
};

/// How long the nodes of a new fleet wait.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(1);
/// A client that has known the fleet for less than this may be watching another client admit its nodes one by one.
const MAY_EXTEND_AFTER: Duration = Duration::from_millis(300);
/// What clients of version 1 take for the largest ttl of the fleet: their default.
const V1_MAX_TTL_MS: u64 = 60_000;
/// A smaller floor is one of version 1, which did not follow the clock.
const MIN_FLOOR: u64 = 100_000_000_000_000;
/// Floors count from September 2020 on, and by so many numbers in a millisecond.
const FLOORS_SINCE_MS: u64 = 1_600_000_000_000;
const FLOORS_PER_MS: u64 = 1 << 11;
/// After its wait a node is held back for this long, until all others were looked at.
const READS_OTHERS_FOR: Duration = Duration::from_millis(200);
/// More than a fleet grants while a client does not look.
const UNOBSERVED_TOKENS: u64 = 1 << 24;

/// The nodes of one client, and what its program says of them.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a choice of its own")]
pub(crate) struct Fleet {
    pub(crate) names: Vec<NodeName>,
    /// What [`members`] makes of the names.
    pub(crate) members: String,
    pub(crate) keys: FleetKeys,
    /// The largest ttl of all clients, if the program says it.
    pub(crate) max_ttl: Option<Duration>,
    pub(crate) drift: ClockDrift,
    /// Nothing can be held on nodes without a marker.
    pub(crate) is_new: bool,
    /// There may always be locks that no node remembers.
    pub(crate) is_existing: bool,
    /// What is on the disk of a durable node is all that it ever granted.
    pub(crate) trusts_durability: bool,
    /// Nodes vote on after they evicted keys.
    pub(crate) allows_eviction: bool,
    /// Nodes that may have forgotten have to wait. Only a test shows what happens otherwise.
    pub(crate) makes_wait: bool,
}

/// When a verdict is asked for.
#[derive(Clone, Debug)]
pub(crate) struct At {
    pub(crate) now: Moment,
    /// By the client's wall clock.
    pub(crate) unix_ms: u64,
    /// For a marker that is written, if it is to have a new one.
    pub(crate) new_id: String,
}

/// What a node is to do, or to wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing can be said yet.
    Unknown,
    /// It cannot be a node, until somebody changes something.
    Refused(Refusal),
    /// It votes.
    Vote,
    /// This marker has to be written in place of the one that was seen.
    Write(Box<Marker>),
    /// It waits.
    Wait { until: Moment, why: QuarantineReason },
    /// All nodes have to be looked at once more, after this moment.
    InspectOthers { after: Moment },
}

/// Why a node has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuarantineReason {
    /// It has no marker, or one from before.
    PossibleDataLoss,
    /// The fleet seems to be new.
    NewFleet,
    /// It evicts keys, maybe those of locks.
    Evicts,
}

impl fmt::Display for QuarantineReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PossibleDataLoss => {
                "it has restarted or was flushed and may have forgotten locks"
            }
            Self::NewFleet => "no reachable node has been used for locks yet",
            Self::Evicts => {
                "it evicts keys and grants no locks until that stops: set maxmemory-policy noeviction, \
                 or accept the risk of two holders with allow_eviction()"
            }
        })
    }
}

/// The names of all nodes in alphabetical order, as a marker has them.
pub(crate) fn members(names: &[NodeName]) -> String {
    let mut names: Vec<&str> = names.iter().map(NodeName::as_str).collect();
    names.sort_unstable();
    names.join(",")
}

/// One node, as a verdict sees it.
#[derive(Clone, Copy)]
struct Node<'a> {
    fleet: &'a Fleet,
    view: &'a FleetView,
    at: &'a At,
    index: usize,
    observed: &'a Observation,
}

impl Fleet {
    /// What the node of this place is to do.
    pub(crate) fn verdict(&self, index: usize, view: &FleetView, at: &At) -> Verdict {
        let observed = view.nodes.get(index).and_then(Option::as_ref);
        let Some(observed) = observed.filter(|observed| !observed.info.is_loading) else {
            return Verdict::Unknown;
        };
        match self.check(index, view, observed) {
            Ok(()) => Node { fleet: self, view, at, index, observed }.verdict(),
            Err(refusal) => Verdict::Refused(refusal),
        }
    }

    /// The longest ttl in milliseconds that may be asked for on this node, or extended by; `None` if it has no marker
    /// of this process.
    pub(crate) fn covers(&self, index: usize, view: &FleetView) -> Option<u64> {
        let observed =
            view.reachable(index).filter(|observed| self.is_of_process(index, observed))?;
        self.marker_of(observed).map(Marker::longest)
    }

    /// The node's marker, if it is of this fleet. A single node is ours whatever its clients call it.
    fn marker_of<'a>(&self, observed: &'a Observation) -> Option<&'a Marker> {
        let is_single = |members: &str| self.names.len() == 1 && !members.contains(',');
        let is_ours = |members: &str| members == self.members || is_single(members);
        observed.marker.as_ref().filter(|marker| is_ours(&marker.members))
    }

    fn markers<'a>(&'a self, view: &'a FleetView) -> impl Iterator<Item = &'a Marker> {
        view.nodes.iter().flatten().filter_map(|observed| self.marker_of(observed))
    }

    fn is_of_node(&self, index: usize, marker: &Marker) -> bool {
        self.names.len() == 1 || self.names.get(index) == Some(&marker.node)
    }

    /// Whether the marker is of this fleet, this node and the process that runs now, and that process was no replica
    /// since.
    fn is_of_process(&self, index: usize, observed: &Observation) -> bool {
        self.marker_of(observed).is_some_and(|marker| {
            let epochs = marker.reign.as_ref().zip(observed.info.reign.as_ref());
            marker.run_id == observed.info.run_id
                && self.is_of_node(index, marker)
                && epochs.is_none_or(|(then, now)| then.continues_in(now))
        })
    }

    /// The longest ttl that this client knows of.
    fn longest(&self, view: &FleetView) -> u64 {
        let known = view.known.map_or(0, |known| known.longest_ttl_ms);
        let response = self.max_ttl.map_or(0, millis);
        known.max(response).max(view.wanted_ms).max(millis(BOOTSTRAP_WAIT))
    }

    /// What clients of version 1 take for the largest ttl of the fleet: it never falls.
    fn v1_max_ttl(&self, view: &FleetView) -> u64 {
        let of_marker = |marker: &Marker| marker.released_max_ttl_ms.unwrap_or(marker.max_ttl_ms);
        let own = self.max_ttl.map_or(0, millis).max(view.wanted_ms);
        self.markers(view).map(of_marker).fold(own.max(V1_MAX_TTL_MS), u64::max)
    }
}

fn write(marker: Marker) -> Verdict {
    Verdict::Write(Box::new(marker))
}

impl Node<'_> {
    fn verdict(self) -> Verdict {
        let Self { fleet, view, at, index, observed } = self;
        let Some(marker) = fleet.marker_of(observed) else { return self.begin_quarantine(None) };
        let is_admitted = marker.state == MarkState::Admitted;
        if !fleet.is_of_process(index, observed) {
            let remembers = is_admitted && fleet.trusts_durability && observed.info.is_durable;
            return if remembers && fleet.is_of_node(index, marker) {
                write(Marker { id: at.new_id.clone(), ..self.admitted(marker, at.now) })
            } else {
                self.begin_quarantine(Some(marker))
            };
        }
        let evicted = observed.info.evictions().filter(|_| !fleet.allows_eviction);
        match (marker.evicted, evicted) {
            (Some(before), Some(now)) if before != now => {
                return self.begin_quarantine(Some(marker));
            }
            (None, Some(_)) => return write(Marker { evicted, ..marker.clone() }),
            _ => {}
        }
        if marker.reign.is_none() && observed.info.reign.is_some() {
            return write(Marker { reign: observed.info.reign.clone(), ..marker.clone() });
        }
        if marker.longest() < view.wanted_ms {
            return write(with_longest(marker, view.wanted_ms));
        }
        match marker.state {
            MarkState::Admitted if marker.floor < MIN_FLOOR => {
                write(Marker { id: at.new_id.clone(), floor: self.floor(at.now), ..marker.clone() })
            }
            MarkState::Admitted => Verdict::Vote,
            MarkState::Waiting if !fleet.makes_wait => write(self.admitted(marker, at.now)),
            MarkState::Waiting if marker.max_ttl_ms == 0 => self.bootstrap_verdict(marker),
            MarkState::Waiting => self.quarantine_verdict(marker),
        }
    }

    /// Writes a waiting marker in place of `old`, which is of this fleet.
    fn begin_quarantine(self, old: Option<&Marker>) -> Verdict {
        let Self { fleet, view, at, index, observed } = self;
        // A replica that was promoted may lack the marker.
        let was_promoted = observed.info.reign.as_ref().is_some_and(|reign| reign.failover > 0);
        let mut is_new_fleet = old.is_none()
            && !fleet.is_existing
            && !observed.info.had_marker
            && !was_promoted
            && view.known.is_none();
        if fleet.is_new && old.is_none() {
            match fleet.may_be_new(view, observed.since, at.now) {
                Some(is_new) => is_new_fleet |= is_new,
                None => return Verdict::InspectOthers { after: observed.since },
            }
        }
        let lost_ttl = fleet.markers(view).map(Marker::quarantine_ms).max().unwrap_or(0);
        // Clients of version 1 compare name and members.
        let of_single = old.filter(|_| fleet.names.len() == 1);
        let own_name = || fleet.names.get(index).cloned().unwrap_or_else(|| NodeName::new(""));
        write(Marker {
            id: at.new_id.clone(),
            state: MarkState::Waiting,
            run_id: observed.info.run_id.clone(),
            node: of_single.map_or_else(own_name, |old| old.node.clone()),
            members: of_single.map_or_else(|| fleet.members.clone(), |old| old.members.clone()),
            max_ttl_ms: if is_new_fleet { 0 } else { lost_ttl.max(fleet.longest(view)) },
            floor: old.map_or(0, |old| old.floor),
            longest_ttl_ms: Some(view.wanted_ms),
            released_max_ttl_ms: Some(fleet.v1_max_ttl(view)),
            evicted: observed.info.evictions(),
            reign: observed.info.reign.clone(),
            others: old.map_or_else(Vec::new, |old| old.others.clone()),
        })
    }

    /// Why the node waits that has this marker.
    fn why(self, marker: &Marker) -> QuarantineReason {
        let has_evicted: bool = self.observed.info.evictions().is_some_and(|evicted| evicted > 0);
        if has_evicted && !self.fleet.allows_eviction {
            QuarantineReason::Evicts
        } else if marker.max_ttl_ms > 0 || self.view.known.is_some() {
            QuarantineReason::PossibleDataLoss
        } else {
            QuarantineReason::NewFleet
        }
    }

    /// Whether this client has known the fleet for long enough to say that a lock may live for longer than this.
    fn knows_longer_ttl(self, max_ttl_ms: u64) -> bool {
        let known = self.view.known;
        max_ttl_ms < self.fleet.longest(self.view)
            && known.is_some_and(|known| self.at.now >= known.since.plus(MAY_EXTEND_AFTER))
    }

    fn raised(self, marker: &Marker) -> Verdict {
        write(Marker { max_ttl_ms: self.fleet.longest(self.view), ..marker.clone() })
    }

    fn quarantine_verdict(self, marker: &Marker) -> Verdict {
        if self.knows_longer_ttl(marker.max_ttl_ms) {
            return self.raised(marker);
        }
        let lost_ttl = Duration::from_millis(marker.max_ttl_ms);
        let wait = lost_ttl.saturating_add(self.fleet.drift.over(lost_ttl));
        let until = self.observed.has_waited_at(wait);
        if self.at.now < until {
            Verdict::Wait { until, why: self.why(marker) }
        } else if self.at.now < until.plus(READS_OTHERS_FOR) && !self.has_read_others(until) {
            Verdict::InspectOthers { after: until }
        } else {
            write(self.admitted(marker, until))
        }
    }

    /// Whether all other nodes that can be reached were looked at since.
    fn has_read_others(self, since: Moment) -> bool {
        let others = (0..self.fleet.names.len()).filter(|other| *other != self.index);
        let mut reachable = others.filter_map(|other| self.view.reachable(other));
        reachable.all(|observed| observed.requested_at >= since)
    }

    /// The node is not known to have forgotten any lock.
    fn bootstrap_verdict(self, marker: &Marker) -> Verdict {
        let Self { fleet, view, at, observed, .. } = self;
        if view.bootstrapped.ids.contains(&marker.id) {
            let floor = view.bootstrapped.floor;
            return write(Marker { floor, ..self.admitted(marker, at.now) });
        }
        let until = observed.has_waited_at(BOOTSTRAP_WAIT);
        if fleet.is_new
            && at.now < until
            && fleet.may_be_new(view, observed.since, at.now) != Some(false)
        {
            // The others are about to get their markers.
            return Verdict::InspectOthers { after: observed.since };
        }
        if fleet.is_existing || self.knows_longer_ttl(0) {
            return self.raised(marker);
        }
        let all = fleet.bootstrap_deadline(view);
        let until = all.map_or(until, |all| all.max(until));
        if at.now < until {
            Verdict::Wait { until, why: self.why(marker) }
        } else if all.is_some() {
            Verdict::InspectOthers { after: until }
        } else {
            self.raised(marker)
        }
    }

    /// The marker that admits the node in place of this one, after a wait that ended at `until`.
    fn admitted(self, marker: &Marker, until: Moment) -> Marker {
        let longest = marker.longest().max(self.view.wanted_ms);
        Marker {
            state: MarkState::Admitted,
            run_id: self.observed.info.run_id.clone(),
            max_ttl_ms: self.fleet.v1_max_ttl(self.view).max(longest),
            floor: self.floor(until),
            longest_ttl_ms: Some(longest),
            released_max_ttl_ms: None,
            ..marker.clone()
        }
    }

    /// Above all that the fleet has granted: what the clock says, unless it is behind.
    fn floor(self, until: Moment) -> u64 {
        let Self { fleet, view, index, .. } = self;
        let read_since = |other: usize| {
            let observed =
                view.reachable(other).filter(|observed| observed.requested_at >= until)?;
            let votes = fleet.is_of_process(other, observed)
                && fleet.marker_of(observed).is_some_and(|of| of.state == MarkState::Admitted);
            observed.largest().filter(|_| votes)
        };
        let others = (0..fleet.names.len()).filter(|other| *other != index);
        let others: Vec<Option<u64>> = others.map(read_since).collect();
        let (by_clock, largest) = (by_clock(self.at.unix_ms, [self.observed]), view.largest());
        let read = fencing::floor(largest, &others).filter(|_| !others.is_empty());
        let unobserved = if read.is_some() || by_clock >= largest { 0 } else { UNOBSERVED_TOKENS };
        by_clock.max(largest.saturating_add(unobserved)).min(FencingToken::MAX.get())
    }
}

/// A floor that follows the date. No fleet counts as fast, so tokens go on growing after all nodes have lost their
/// data. The earliest of all clocks counts.
fn by_clock<'a>(unix_ms: u64, nodes: impl IntoIterator<Item = &'a Observation>) -> u64 {
    let of_nodes = nodes.into_iter().filter_map(|observed| observed.info.unix_ms);
    let earliest = of_nodes.fold(unix_ms, u64::min);
    earliest.saturating_sub(FLOORS_SINCE_MS).saturating_mul(FLOORS_PER_MS)
}

/// The marker with a longer ttl. One of version 1 has no line for it.
fn with_longest(marker: &Marker, longest: u64) -> Marker {
    let is_released = marker.longest_ttl_ms.is_none();
    let max_ttl_ms = match marker.state {
        MarkState::Admitted => marker.max_ttl_ms.max(longest),
        MarkState::Waiting if is_released => longest,
        MarkState::Waiting => marker.max_ttl_ms,
    };
    let longest_ttl_ms = (!is_released).then_some(longest);
    Marker { max_ttl_ms, longest_ttl_ms, ..marker.clone() }
}
