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
    view::{Founded, Known, Seen, Sight},
};

use super::protocol::{FleetKeys, MarkState, Marker, fencing};
use crate::{
    runtime::clock::Moment,
    types::{fencing_token::FencingToken, node::NodeName, options::millis, validity::ClockDrift},
};

/// How long the nodes of a new fleet wait.
const FOUNDING: Duration = Duration::from_secs(1);
/// A client that has known the fleet for less than this may be watching another client admit its nodes one by one.
const KNOWS_BETTER_AFTER: Duration = Duration::from_millis(300);
/// What clients of version 1 take for the largest ttl of the fleet: their default.
const RELEASED_MAX_TTL_MS: u64 = 60_000;
/// A smaller floor is one of version 1, which did not follow the clock.
const LEAST_FLOOR: u64 = 100_000_000_000_000;
/// Floors count from September 2020 on, and by so many numbers in a millisecond.
const FLOORS_SINCE_MS: u64 = 1_600_000_000_000;
const FLOORS_PER_MS: u64 = 1 << 11;
/// After its wait a node is held back for this long, until all others were looked at.
const READS_OTHERS_FOR: Duration = Duration::from_millis(200);
/// More than a fleet grants while a client does not look.
const UNSEEN: u64 = 1 << 24;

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
    Wait { until: Moment, why: Why },
    /// All nodes have to be looked at once more, after this moment.
    LookAtOthers { after: Moment },
}

/// Why a node has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// It has no marker, or one from before.
    MayHaveForgotten,
    /// The fleet seems to be new.
    NobodyRemembers,
    /// It evicts keys, maybe those of locks.
    Evicts,
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MayHaveForgotten => {
                "it has restarted or was flushed and may have forgotten locks"
            }
            Self::NobodyRemembers => "no reachable node has been used for locks yet",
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
    sight: &'a Sight,
    at: &'a At,
    place: usize,
    seen: &'a Seen,
}

impl Fleet {
    /// What the node of this place is to do.
    pub(crate) fn verdict(&self, place: usize, sight: &Sight, at: &At) -> Verdict {
        let seen = sight.nodes.get(place).and_then(Option::as_ref);
        let Some(seen) = seen.filter(|seen| !seen.facts.is_loading) else {
            return Verdict::Unknown;
        };
        match self.check(place, sight, seen) {
            Ok(()) => Node { fleet: self, sight, at, place, seen }.verdict(),
            Err(refusal) => Verdict::Refused(refusal),
        }
    }

    /// The longest ttl in milliseconds that may be asked for on this node, or extended by; `None` if it has no marker
    /// of this process.
    pub(crate) fn covers(&self, place: usize, sight: &Sight) -> Option<u64> {
        let seen = sight.reachable(place).filter(|seen| self.is_of_process(place, seen))?;
        self.marker_of(seen).map(Marker::longest)
    }

    /// The node's marker, if it is of this fleet. A single node is ours whatever its clients call it.
    fn marker_of<'a>(&self, seen: &'a Seen) -> Option<&'a Marker> {
        let is_alone = |members: &str| self.names.len() == 1 && !members.contains(',');
        let is_ours = |members: &str| members == self.members || is_alone(members);
        seen.marker.as_ref().filter(|marker| is_ours(&marker.members))
    }

    fn markers<'a>(&'a self, sight: &'a Sight) -> impl Iterator<Item = &'a Marker> {
        sight.nodes.iter().flatten().filter_map(|seen| self.marker_of(seen))
    }

    fn is_of_node(&self, place: usize, marker: &Marker) -> bool {
        self.names.len() == 1 || self.names.get(place) == Some(&marker.node)
    }

    /// Whether the marker is of this fleet, this node and the process that runs now, and that process was no replica
    /// since.
    fn is_of_process(&self, place: usize, seen: &Seen) -> bool {
        self.marker_of(seen).is_some_and(|marker| {
            let reigns = marker.reign.as_ref().zip(seen.facts.reign.as_ref());
            marker.run_id == seen.facts.run_id
                && self.is_of_node(place, marker)
                && reigns.is_none_or(|(then, now)| then.goes_on_in(now))
        })
    }

    /// The longest ttl that this client knows of.
    fn longest(&self, sight: &Sight) -> u64 {
        let known = sight.known.map_or(0, |known| known.longest_ttl_ms);
        let said = self.max_ttl.map_or(0, millis);
        known.max(said).max(sight.wanted_ms).max(millis(FOUNDING))
    }

    /// What clients of version 1 take for the largest ttl of the fleet: it never falls.
    fn released_max_ttl(&self, sight: &Sight) -> u64 {
        let of_marker = |marker: &Marker| marker.released_max_ttl_ms.unwrap_or(marker.max_ttl_ms);
        let own = self.max_ttl.map_or(0, millis).max(sight.wanted_ms);
        self.markers(sight).map(of_marker).fold(own.max(RELEASED_MAX_TTL_MS), u64::max)
    }
}

fn write(marker: Marker) -> Verdict {
    Verdict::Write(Box::new(marker))
}

impl Node<'_> {
    fn verdict(self) -> Verdict {
        let Self { fleet, sight, at, place, seen } = self;
        let Some(marker) = fleet.marker_of(seen) else { return self.begin_the_wait(None) };
        let is_admitted = marker.state == MarkState::Admitted;
        if !fleet.is_of_process(place, seen) {
            let remembers = is_admitted && fleet.trusts_durability && seen.facts.is_durable;
            return if remembers && fleet.is_of_node(place, marker) {
                write(Marker { id: at.new_id.clone(), ..self.admitted(marker, at.now) })
            } else {
                self.begin_the_wait(Some(marker))
            };
        }
        let evicted = seen.facts.evictions().filter(|_| !fleet.allows_eviction);
        match (marker.evicted, evicted) {
            (Some(before), Some(now)) if before != now => return self.begin_the_wait(Some(marker)),
            (None, Some(_)) => return write(Marker { evicted, ..marker.clone() }),
            _ => {}
        }
        if marker.reign.is_none() && seen.facts.reign.is_some() {
            return write(Marker { reign: seen.facts.reign.clone(), ..marker.clone() });
        }
        if marker.longest() < sight.wanted_ms {
            return write(with_longest(marker, sight.wanted_ms));
        }
        match marker.state {
            MarkState::Admitted if marker.floor < LEAST_FLOOR => {
                write(Marker { id: at.new_id.clone(), floor: self.floor(at.now), ..marker.clone() })
            }
            MarkState::Admitted => Verdict::Vote,
            MarkState::Waiting if !fleet.makes_wait => write(self.admitted(marker, at.now)),
            MarkState::Waiting if marker.max_ttl_ms == 0 => self.verdict_of_founding(marker),
            MarkState::Waiting => self.verdict_of_waiting(marker),
        }
    }

    /// Writes a waiting marker in place of `old`, which is of this fleet.
    fn begin_the_wait(self, old: Option<&Marker>) -> Verdict {
        let Self { fleet, sight, at, place, seen } = self;
        // A replica that was promoted may lack the marker.
        let was_promoted = seen.facts.reign.as_ref().is_some_and(|reign| reign.failover > 0);
        let mut nobody_remembers = old.is_none()
            && !fleet.is_existing
            && !seen.facts.had_marker
            && !was_promoted
            && sight.known.is_none();
        if fleet.is_new && old.is_none() {
            match fleet.may_be_new(sight, seen.since, at.now) {
                Some(is_new) => nobody_remembers |= is_new,
                None => return Verdict::LookAtOthers { after: seen.since },
            }
        }
        let forgotten = fleet.markers(sight).map(Marker::may_forget).max().unwrap_or(0);
        // Clients of version 1 compare name and members.
        let of_single = old.filter(|_| fleet.names.len() == 1);
        let own_name = || fleet.names.get(place).cloned().unwrap_or_else(|| NodeName::new(""));
        write(Marker {
            id: at.new_id.clone(),
            state: MarkState::Waiting,
            run_id: seen.facts.run_id.clone(),
            node: of_single.map_or_else(own_name, |old| old.node.clone()),
            members: of_single.map_or_else(|| fleet.members.clone(), |old| old.members.clone()),
            max_ttl_ms: if nobody_remembers { 0 } else { forgotten.max(fleet.longest(sight)) },
            floor: old.map_or(0, |old| old.floor),
            longest_ttl_ms: Some(sight.wanted_ms),
            released_max_ttl_ms: Some(fleet.released_max_ttl(sight)),
            evicted: seen.facts.evictions(),
            reign: seen.facts.reign.clone(),
            others: old.map_or_else(Vec::new, |old| old.others.clone()),
        })
    }

    /// Why the node waits that has this marker.
    fn why(self, marker: &Marker) -> Why {
        let has_evicted: bool = self.seen.facts.evictions().is_some_and(|evicted| evicted > 0);
        if has_evicted && !self.fleet.allows_eviction {
            Why::Evicts
        } else if marker.max_ttl_ms > 0 || self.sight.known.is_some() {
            Why::MayHaveForgotten
        } else {
            Why::NobodyRemembers
        }
    }

    /// Whether this client has known the fleet for long enough to say that a lock may live for longer than this.
    fn knows_better(self, max_ttl_ms: u64) -> bool {
        let known = self.sight.known;
        max_ttl_ms < self.fleet.longest(self.sight)
            && known.is_some_and(|known| self.at.now >= known.since.plus(KNOWS_BETTER_AFTER))
    }

    fn raised(self, marker: &Marker) -> Verdict {
        write(Marker { max_ttl_ms: self.fleet.longest(self.sight), ..marker.clone() })
    }

    fn verdict_of_waiting(self, marker: &Marker) -> Verdict {
        if self.knows_better(marker.max_ttl_ms) {
            return self.raised(marker);
        }
        let forgotten = Duration::from_millis(marker.max_ttl_ms);
        let wait = forgotten.saturating_add(self.fleet.drift.over(forgotten));
        let until = self.seen.has_waited_at(wait);
        if self.at.now < until {
            Verdict::Wait { until, why: self.why(marker) }
        } else if self.at.now < until.plus(READS_OTHERS_FOR) && !self.has_read_others(until) {
            Verdict::LookAtOthers { after: until }
        } else {
            write(self.admitted(marker, until))
        }
    }

    /// Whether all other nodes that can be reached were looked at since.
    fn has_read_others(self, since: Moment) -> bool {
        let others = (0..self.fleet.names.len()).filter(|other| *other != self.place);
        let mut reachable = others.filter_map(|other| self.sight.reachable(other));
        reachable.all(|seen| seen.asked_at >= since)
    }

    /// The node is not known to have forgotten any lock.
    fn verdict_of_founding(self, marker: &Marker) -> Verdict {
        let Self { fleet, sight, at, seen, .. } = self;
        if sight.founded.ids.contains(&marker.id) {
            let floor = sight.founded.floor;
            return write(Marker { floor, ..self.admitted(marker, at.now) });
        }
        let until = seen.has_waited_at(FOUNDING);
        if fleet.is_new
            && at.now < until
            && fleet.may_be_new(sight, seen.since, at.now) != Some(false)
        {
            // The others are about to get their markers.
            return Verdict::LookAtOthers { after: seen.since };
        }
        if fleet.is_existing || self.knows_better(0) {
            return self.raised(marker);
        }
        let all = fleet.all_are_founding(sight);
        let until = all.map_or(until, |all| all.max(until));
        if at.now < until {
            Verdict::Wait { until, why: self.why(marker) }
        } else if all.is_some() {
            Verdict::LookAtOthers { after: until }
        } else {
            self.raised(marker)
        }
    }

    /// The marker that admits the node in place of this one, after a wait that ended at `until`.
    fn admitted(self, marker: &Marker, until: Moment) -> Marker {
        let longest = marker.longest().max(self.sight.wanted_ms);
        Marker {
            state: MarkState::Admitted,
            run_id: self.seen.facts.run_id.clone(),
            max_ttl_ms: self.fleet.released_max_ttl(self.sight).max(longest),
            floor: self.floor(until),
            longest_ttl_ms: Some(longest),
            released_max_ttl_ms: None,
            ..marker.clone()
        }
    }

    /// Above all that the fleet has granted: what the clock says, unless it is behind.
    fn floor(self, until: Moment) -> u64 {
        let Self { fleet, sight, place, .. } = self;
        let read_since = |other: usize| {
            let seen = sight.reachable(other).filter(|seen| seen.asked_at >= until)?;
            let votes = fleet.is_of_process(other, seen)
                && fleet.marker_of(seen).is_some_and(|of| of.state == MarkState::Admitted);
            seen.largest().filter(|_| votes)
        };
        let others = (0..fleet.names.len()).filter(|other| *other != place);
        let others: Vec<Option<u64>> = others.map(read_since).collect();
        let (by_clock, largest) = (by_clock(self.at.unix_ms, [self.seen]), sight.largest());
        let read = fencing::floor(largest, &others).filter(|_| !others.is_empty());
        let unseen = if read.is_some() || by_clock >= largest { 0 } else { UNSEEN };
        by_clock.max(largest.saturating_add(unseen)).min(FencingToken::MAX.get())
    }
}

/// A floor that follows the date. No fleet counts as fast, so tokens go on growing after all nodes have lost their
/// data. The earliest of all clocks counts.
fn by_clock<'a>(unix_ms: u64, nodes: impl IntoIterator<Item = &'a Seen>) -> u64 {
    let of_nodes = nodes.into_iter().filter_map(|seen| seen.facts.unix_ms);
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
