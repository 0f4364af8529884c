//! Admission verdicts for given observations.

mod bootstrap;
mod deployment;
mod floor;
mod layout;
mod model;
mod other_lists;
mod progress;
mod reset;

use std::assert_matches;

use super::*;
use crate::{
    backend::redis::protocol::{Inspection, Server},
    runtime::Clock,
    types::ClockDrift,
};

const MS: fn(u64) -> Duration = Duration::from_millis;
const TTL_MS: u64 = 10_000;
/// The quarantine duration: the TTL plus drift.
const WAIT: Duration = Duration::from_millis(10_102);
/// The wall clock in these tests, and the floor derived from it.
const TODAY_MS: u64 = 1_800_000_000_000;
const TODAYS_FLOOR: u64 = 200_000_000_000 << 11;

/// A client's view of a fleet. Times are relative to `start`.
struct Case {
    fleet: Fleet,
    view: FleetView,
    start: Moment,
}

fn names(nodes: usize) -> Vec<NodeName> {
    (0..nodes).map(|node| NodeName::new(&format!("n{node}"))).collect()
}

fn info(index: usize) -> Inspection {
    Inspection {
        run_id: format!("run {index}"),
        server: Server::Redis(7, 0),
        is_master: true,
        is_cluster: false,
        is_loading: false,
        eviction: Some("noeviction".to_owned()),
        evicted: Some(0),
        is_durable: false,
        write_refusal: None,
        replicas: 0,
        departed_replicas: 0,
        is_promoted: false,
        forbidden: Vec::new(),
        marker: None,
        max: Some(0),
        waited: Duration::ZERO,
        failover_epoch: None,
        unix_ms: Some(TODAY_MS),
        may_evict: false,
        mirror: None,
        is_mirror_drained: false,
    }
}

impl Case {
    /// Creates a fleet of empty nodes.
    fn fresh(nodes: usize) -> Self {
        let names = names(nodes);
        let fleet = Fleet {
            members: members(&names),
            names,
            keys: FleetKeys::with_prefix("q:"),
            shard: None,
            max_ttl: MS(TTL_MS),
            drift: ClockDrift::default(),
            is_new: false,
            trusts_durability: false,
            allows_eviction: false,
            makes_wait: true,
        };
        let view = FleetView {
            nodes: vec![None; nodes],
            unreachable: vec![false; nodes],
            requested_ms: TTL_MS,
            ..FleetView::default()
        };
        let mut case = Self { fleet, view, start: Clock::System.now() };
        (0..nodes).for_each(|index| case.see(index, info(index), MS(0)));
        case
    }

    /// Creates a fleet of empty nodes, for a client with `new_fleet`.
    fn declared_new(nodes: usize) -> Self {
        let mut case = Self::fresh(nodes);
        case.fleet.is_new = true;
        case
    }

    /// Creates a fleet of admitted nodes.
    fn voting(nodes: usize) -> Self {
        let mut case = Self::fresh(nodes);
        for index in 0..nodes {
            let marker = case.marker(index);
            case.see(index, Inspection { marker: Some(marker.to_string()), ..info(index) }, MS(0));
        }
        case
    }

    fn at(&self, after: Duration) -> At {
        let new_id = "f".repeat(32);
        At { now: self.start.plus(after), unix_ms: TODAY_MS, new_id }
    }

    /// A marker that admits this node.
    fn marker(&self, index: usize) -> Marker {
        Marker {
            id: format!("{index:032}"),
            state: MarkState::Admitted,
            run_id: info(index).run_id,
            node: self.fleet.names[index].clone(),
            members: self.fleet.members.clone(),
            max_ttl_ms: 0,
            floor: TODAYS_FLOOR,
            longest_ttl_ms: TTL_MS,
            evicted: Some(0),
            ..Marker::blank()
        }
    }

    /// Records an inspection that completes `after` the start.
    fn see(&mut self, index: usize, info: Inspection, after: Duration) {
        let now = self.start.plus(after);
        let before = self.view.nodes[index].take();
        self.view.nodes[index] = Some(Observation::new(info, before.as_ref(), now, now));
        self.fleet.note(&mut self.view, now, TODAY_MS);
    }

    /// Repeats the previous observation with `change` applied.
    fn change(&mut self, index: usize, after: Duration, change: impl FnOnce(&mut Inspection)) {
        let mut info = self.view.nodes[index].as_ref().unwrap().info.clone();
        change(&mut info);
        self.see(index, info, after);
    }

    fn mark(&mut self, index: usize, after: Duration, marker: &Marker) {
        self.change(index, after, |info| info.marker = Some(marker.to_string()));
    }

    fn away(&mut self, index: usize) {
        self.view.unreachable[index] = true;
        self.view.nodes[index] = None;
    }

    fn verdict(&self, index: usize, after: Duration) -> Verdict {
        self.fleet.verdict(index, &self.view, &self.at(after))
    }

    /// Returns the longest TTL that may be requested from node 0.
    fn longest_ms(&self) -> Option<u64> {
        let (_, permission) = self.fleet.evaluate(0, &mut self.view.clone(), &self.at(MS(0)));
        permission.map(|permission| permission.longest_ms)
    }

    #[track_caller]
    fn written(&self, index: usize, after: Duration) -> Marker {
        let verdict = self.verdict(index, after);
        let Verdict::Write(marker) = verdict else { panic!("{verdict:?}") };
        *marker
    }

    /// Writes and observes the marker that the verdict requires.
    #[track_caller]
    fn write(&mut self, index: usize, after: Duration) -> Marker {
        let marker = Marker { id: format!("{index:031}x"), ..self.written(index, after) };
        self.mark(index, after, &marker);
        marker
    }

    #[track_caller]
    fn waits(&self, index: usize, until: Duration) {
        let before = until.saturating_sub(Duration::from_nanos(1));
        let verdict = self.verdict(index, before);
        let end = self.start.plus(until);
        assert_matches!(verdict, Verdict::Wait { until, .. } if until == end);
        assert!(!matches!(self.verdict(index, until), Verdict::Wait { .. }), "{until:?}");
    }

    #[track_caller]
    fn is_refused(&self, expected: Refusal) {
        assert_eq!(self.verdict(0, MS(0)), Verdict::Refused(expected));
    }
}

#[test]
fn node_with_current_marker_votes() {
    let case = Case::voting(3);
    assert_eq!(case.verdict(0, MS(0)), Verdict::Vote);
    assert_eq!(case.longest_ms(), Some(TTL_MS));
}

#[test]
fn uninspected_or_loading_node_has_no_verdict() {
    let mut case = Case::voting(3);
    case.view.nodes[0] = None;
    assert_eq!(case.verdict(0, MS(0)), Verdict::Unknown);
    let mut case = Case::voting(3);
    // Loading takes precedence over a refusal.
    case.change(0, MS(0), |info| (info.is_loading, info.is_master) = (true, false));
    assert_eq!(case.verdict(0, MS(0)), Verdict::Loading);
}

#[test]
fn possible_data_loss_quarantines_for_the_longest_ttl() {
    type Change = fn(&mut Inspection);
    let changes: [(&str, Change); 3] = [
        ("restarted with its data", |info| info.run_id = "another".to_owned()),
        ("flushed", |info| info.marker = None),
        ("another node's data", |info| {
            info.marker = info.marker.as_ref().map(|text| text.replace("node: n0", "node: n1"));
        }),
    ];
    for (what, change) in changes {
        let mut case = Case::voting(3);
        case.change(0, MS(0), change);
        assert_eq!(case.longest_ms(), None, "{what}: extensions are not allowed yet");
        assert_eq!(case.written(0, MS(0)).id, "f".repeat(32), "{what}: new marker ID");
        let waiting = case.write(0, MS(0));
        assert_eq!((waiting.state, waiting.max_ttl_ms), (MarkState::Waiting, TTL_MS), "{what}");
        assert_eq!(case.longest_ms(), Some(TTL_MS), "{what}: held locks can be extended");
        case.waits(0, WAIT);
        let inspect = Verdict::InspectOthers { after: case.start.plus(WAIT) };
        assert_eq!(case.verdict(0, WAIT), inspect, "the floor needs the other counters");
        for index in [1, 2] {
            case.change(index, WAIT, |_| ());
        }
        let admitted = case.written(0, WAIT);
        assert_eq!((admitted.state, &admitted.id), (MarkState::Admitted, &waiting.id), "{what}");
        assert_eq!((admitted.max_ttl_ms, admitted.longest_ttl_ms), (0, TTL_MS), "{what}");
    }
}

#[test]
fn quarantine_covers_every_known_ttl() {
    let wait = |change: &dyn Fn(&mut Case)| {
        let mut case = Case::voting(3);
        change(&mut case);
        case.change(0, MS(0), |info| info.run_id = "another".to_owned());
        case.written(0, MS(0)).max_ttl_ms
    };
    assert_eq!(wait(&|_| ()), TTL_MS);
    assert_eq!(wait(&|case| case.fleet.max_ttl = MS(13_000)), 13_000);
    for index in [0, 2] {
        let of_node = |longest_ttl_ms, state, max_ttl_ms| {
            move |case: &mut Case| {
                let marker = Marker { state, max_ttl_ms, longest_ttl_ms, ..case.marker(index) };
                case.mark(index, MS(0), &marker);
            }
        };
        assert_eq!(wait(&of_node(14_000, MarkState::Admitted, 60_000)), 14_000);
        assert_eq!(wait(&of_node(14_000, MarkState::Waiting, 15_000)), 15_000);
        assert_eq!(wait(&of_node(16_000, MarkState::Waiting, 15_000)), 16_000);
    }
}

#[test]
fn client_records_its_max_ttl_before_it_votes() {
    for state in [MarkState::Admitted, MarkState::Waiting] {
        let mut case = Case::voting(3);
        let marker = Marker { state, max_ttl_ms: 70_000, ..case.marker(0) };
        case.mark(0, MS(0), &marker);
        case.view.requested_ms = 80_000;
        let raised = case.written(0, MS(0));
        assert_eq!(raised, Marker { longest_ttl_ms: 80_000, ..marker });
    }
}

#[test]
fn stored_quarantine_time_counts_for_the_same_marker() {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.marker = None);
    let marker = case.write(0, MS(0));
    case.change(0, MS(1_000), |info| info.waited = MS(4_000));
    case.waits(0, WAIT.saturating_sub(MS(3_000)));
    // A smaller stored value is ignored.
    case.change(0, MS(2_000), |info| info.waited = MS(1_000));
    case.waits(0, WAIT.saturating_sub(MS(3_000)));
    // Changing a field other than the ID does not restart the quarantine.
    case.mark(0, MS(2_000), &Marker { longest_ttl_ms: 11_000, ..marker.clone() });
    case.waits(0, WAIT.saturating_sub(MS(3_000)));
    let other = Marker { id: "e".repeat(32), ..marker };
    case.change(0, MS(2_000), |info| {
        (info.marker, info.waited) = (Some(other.to_string()), MS(0));
    });
    case.waits(0, WAIT + MS(2_000));
}

#[test]
fn trusted_durable_node_skips_quarantine() {
    for (is_durable, trusts_durability) in [(true, true), (true, false), (false, true)] {
        let mut case = Case::voting(3);
        case.change(0, MS(0), |info| {
            (info.run_id, info.is_durable) = ("another".to_owned(), is_durable);
        });
        case.fleet.trusts_durability = trusts_durability;
        let is_admitted = case.written(0, MS(0)).state == MarkState::Admitted;
        assert_eq!(is_admitted, is_durable && trusts_durability);
        // Durability does not help with another node's marker, a waiting marker or no marker.
        let other = Marker { node: NodeName::new("n1"), ..case.marker(0) };
        let waiting = Marker { state: MarkState::Waiting, ..case.marker(0) };
        for marker in [Some(other), Some(waiting), None] {
            case.change(0, MS(0), |info| info.marker = marker.map(|marker| marker.to_string()));
            assert_eq!(case.written(0, MS(0)).state, MarkState::Waiting);
        }
    }
}

#[test]
fn different_node_list_is_a_different_fleet() {
    let mut case = Case::voting(3);
    case.view.had_own = Vec::new();
    let other = Marker { members: "n0,n1,n3".to_owned(), ..case.marker(0) };
    case.mark(0, MS(0), &other);
    case.is_refused(Refusal::OtherMembers("n0,n1,n3".to_owned()));
    let mut case = Case::fresh(3);
    case.fleet.is_new = true;
    case.mark(0, MS(0), &other);
    assert_eq!(case.write(0, MS(0)).members, "n0,n1,n2", "it is taken over");
    // The node is not taken over a second time.
    case.mark(0, MS(0), &other);
    case.is_refused(Refusal::OtherMembers("n0,n1,n3".to_owned()));
    // The order of the nodes does not matter.
    case.fleet.names.reverse();
    assert_eq!(members(&case.fleet.names), "n0,n1,n2");
}

#[test]
fn single_node_matches_under_any_name() {
    let mut case = Case::voting(1);
    let name = || NodeName::new("localhost:6379");
    let other = Marker { node: name(), members: name().to_string(), ..case.marker(0) };
    case.mark(0, MS(0), &other);
    assert_eq!(case.verdict(0, MS(0)), Verdict::Vote);
    case.mark(0, MS(0), &Marker { members: "a,b,c".to_owned(), ..other });
    case.is_refused(Refusal::OtherMembers("a,b,c".to_owned()));
}

#[test]
fn malformed_marker_is_not_overwritten() {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.marker = Some("x".to_owned()));
    case.is_refused(Refusal::NoMarker("q:marker".to_owned()));
}

#[test]
fn unsupported_servers_are_refused() {
    let refused = |change: &dyn Fn(&mut Inspection), expected: Refusal| {
        let mut case = Case::voting(3);
        case.change(0, MS(0), |info| change(info));
        case.is_refused(expected);
    };
    refused(&|f| f.is_master = false, Refusal::Replica);
    refused(&|f| f.is_cluster = true, Refusal::Cluster);
    let other = Server::Other("dragonfly".to_owned());
    refused(&|f| f.server = other.clone(), Refusal::OtherServer("dragonfly".to_owned()));
    let old = Server::Redis(5, 9);
    refused(&|f| f.server = old.clone(), Refusal::TooOld { server: old.clone() });
    refused(&|f| f.max = None, Refusal::NoNumber("q:max".to_owned()));
    let forbidden = Refusal::Forbidden {
        commands: "GET, SET".to_owned(),
        key: "q:marker".to_owned(),
        advice: crate::backend::redis::protocol::acl::advice(&FleetKeys::with_prefix("q:"), ""),
    };
    refused(&|f| f.forbidden = ["GET", "SET"].map(str::to_owned).into(), forbidden);
}

#[test]
fn eviction_restarts_quarantine() {
    for state in [MarkState::Admitted, MarkState::Waiting] {
        let mut case = Case::voting(3);
        let evicts = |case: &mut Case, evicted| {
            case.change(0, MS(0), |info| {
                (info.eviction, info.evicted) = (Some("volatile-lru".to_owned()), Some(evicted));
            });
        };
        let before = Marker { state, max_ttl_ms: TTL_MS, evicted: None, ..case.marker(0) };
        case.mark(0, MS(0), &before);
        case.change(0, MS(0), |info| info.evicted = Some(5));
        let counted = case.written(0, MS(0));
        assert_eq!(counted, Marker { evicted: Some(5), ..before.clone() }, "baseline");
        case.mark(0, MS(0), &counted);
        let is_waiting = !matches!(case.verdict(0, MS(0)), Verdict::Vote);
        assert_eq!(is_waiting, state == MarkState::Waiting);
        for evicted in [6, 0] {
            evicts(&mut case, evicted);
            let waits = case.written(0, MS(0));
            assert_eq!((waits.state, waits.evicted), (MarkState::Waiting, Some(evicted)));
            assert_ne!(waits.id, before.id, "the quarantine restarts");
        }
        case.fleet.allows_eviction = true;
        assert_eq!(!matches!(case.verdict(0, MS(0)), Verdict::Vote), is_waiting);
    }
}

#[test]
fn duplicate_server_is_refused() {
    let mut case = Case::voting(3);
    case.change(2, MS(0), |info| info.run_id = "run 0".to_owned());
    let same = Verdict::Refused(Refusal::SameServer(NodeName::new("n0")));
    assert_eq!(case.verdict(2, MS(0)), same);
    // An unreachable server may have moved to the other address.
    case.view.nodes[0].as_mut().unwrap().is_reachable = false;
    assert_eq!(case.written(2, MS(0)).state, MarkState::Waiting);
}

#[test]
fn only_a_voting_node_has_an_admitted_marker_id() {
    let is_admitted = |change: fn(&mut Inspection)| {
        let mut case = Case::voting(3);
        case.change(0, MS(0), change);
        let at = case.at(MS(0));
        let (_, permission) = case.fleet.evaluate(0, &mut case.view, &at);
        matches!(permission, Some(Permission { marker_id: Some(MarkerId::Admitted(_)), .. }))
    };
    assert!(is_admitted(|_| ()));
    assert!(!is_admitted(|info| info.marker = None));
    assert!(!is_admitted(|info| info.run_id = "restarted".to_owned()));
    assert!(!is_admitted(|info| info.evicted = Some(1)));
    assert!(!is_admitted(|info| info.is_master = false));
}

#[test]
fn quarantine_starts_over_under_a_new_marker() {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.marker = None);
    case.write(0, MS(0));
    case.waits(0, WAIT);

    // The node restarts from a snapshot that has the waiting marker.
    case.change(0, MS(5_000), |info| info.run_id = "restarted".to_owned());
    let marker = case.written(0, MS(5_000));
    case.mark(0, MS(5_000), &marker);
    case.waits(0, MS(5_000) + WAIT);
}

#[test]
fn promoted_server_also_waits_for_the_inspections_of_the_old_master() {
    let mut case = Case::voting(1);
    case.change(0, MS(0), |info| {
        info.run_id = "promoted".to_owned();
        info.is_promoted = true;
    });
    case.write(0, MS(0));
    case.waits(0, MS(15_152));
}
