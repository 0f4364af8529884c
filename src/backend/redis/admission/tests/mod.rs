//! What a client sees, and what it makes of it.

mod bootstrap;
mod deployment;
mod model;

use super::*;
use crate::{
    backend::redis::protocol::{Facts, Server},
    runtime::clock::Clock,
    types::validity::ClockDrift,
};

const MS: fn(u64) -> Duration = Duration::from_millis;
const TTL_MS: u64 = 10_000;
/// For so long a node waits that may have forgotten.
const WAIT: Duration = Duration::from_millis(10_102);
/// The date in all of these, and the floor that belongs to it.
const TODAY_MS: u64 = 1_800_000_000_000;
const TODAYS_FLOOR: u64 = 200_000_000_000 << 11;

/// What a client sees, and when.
struct Case {
    fleet: Fleet,
    view: FleetView,
    start: Moment,
}

fn names(nodes: usize) -> Vec<NodeName> {
    (0..nodes).map(|node| NodeName::new(&format!("n{node}"))).collect()
}

fn info(index: usize) -> Facts {
    Facts {
        run_id: format!("run {index}"),
        server: Server::Redis(7, 0),
        is_master: true,
        is_cluster: false,
        is_loading: false,
        eviction: Some("noeviction".to_owned()),
        evicted: Some(0),
        is_durable: false,
        replicas: 0,
        forbidden: Vec::new(),
        marker: None,
        max: Some(0),
        waited: Duration::ZERO,
        had_marker: false,
        reign: None,
        unix_ms: Some(TODAY_MS),
    }
}

impl Case {
    /// So many nodes that never saw the library.
    fn fresh(nodes: usize) -> Self {
        let names = names(nodes);
        let fleet = Fleet {
            members: members(&names),
            names,
            keys: FleetKeys::with_prefix("q:"),
            max_ttl: None,
            drift: ClockDrift::default(),
            is_new: false,
            is_existing: false,
            trusts_durability: false,
            allows_eviction: false,
            makes_wait: true,
        };
        let view = FleetView {
            nodes: vec![None; nodes],
            unreachable: vec![false; nodes],
            wanted_ms: TTL_MS,
            ..FleetView::default()
        };
        let mut case = Self { fleet, view, start: Clock::System.now() };
        (0..nodes).for_each(|index| case.see(index, info(index), MS(0)));
        case
    }

    /// So many nodes that vote, known for long.
    fn voting(nodes: usize) -> Self {
        let mut case = Self::fresh(nodes);
        for index in 0..nodes {
            let marker = case.marker(index);
            case.see(index, Facts { marker: Some(marker.to_string()), ..info(index) }, MS(0));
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
            max_ttl_ms: V1_MAX_TTL_MS,
            floor: TODAYS_FLOOR,
            longest_ttl_ms: Some(TTL_MS),
            released_max_ttl_ms: None,
            evicted: None,
            reign: None,
            others: Vec::new(),
        }
    }

    /// A look is answered after so long.
    fn see(&mut self, index: usize, info: Facts, after: Duration) {
        let now = self.start.plus(after);
        let before = self.view.nodes[index].take();
        self.view.nodes[index] = Some(Observation::new(info, before.as_ref(), now, now));
        self.fleet.note(&mut self.view, now, TODAY_MS);
    }

    /// A look finds the node as before, but for this.
    fn change(&mut self, index: usize, after: Duration, change: impl FnOnce(&mut Facts)) {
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

    #[track_caller]
    fn written(&self, index: usize, after: Duration) -> Marker {
        let verdict = self.verdict(index, after);
        let Verdict::Write(marker) = verdict else { panic!("{verdict:?}") };
        *marker
    }

    /// Does what the verdict says, and sees it.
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
        assert!(matches!(verdict, Verdict::Wait { until, .. } if until == end), "{verdict:?}");
        assert!(!matches!(self.verdict(index, until), Verdict::Wait { .. }), "{until:?}");
    }

    #[track_caller]
    fn is_refused(&self, expected: Refusal) {
        assert_eq!(self.verdict(0, MS(0)), Verdict::Refused(expected));
    }
}

#[test]
fn a_node_with_the_marker_of_its_process_votes() {
    let case = Case::voting(3);
    assert_eq!(case.verdict(0, MS(0)), Verdict::Vote);
    assert_eq!(case.fleet.covers(0, &case.view), Some(TTL_MS));
}

#[test]
fn a_node_that_was_not_seen_or_is_loading_is_unknown() {
    let mut case = Case::voting(3);
    case.view.nodes[0] = None;
    assert_eq!(case.verdict(0, MS(0)), Verdict::Unknown);
    let mut case = Case::voting(3);
    // Whatever else it says.
    case.change(0, MS(0), |info| (info.is_loading, info.is_master) = (true, false));
    assert_eq!(case.verdict(0, MS(0)), Verdict::Unknown);
}

#[test]
fn a_node_that_may_have_forgotten_waits_for_the_longest_ttl_and_keeps_its_id_when_it_is_admitted() {
    type Change = fn(&mut Facts);
    let changes: [(&str, Change); 3] = [
        ("restarted with its data", |info| info.run_id = "another".to_owned()),
        ("flushed", |info| info.marker = None),
        ("another's data", |info| {
            info.marker = info.marker.as_ref().map(|text| text.replace("node: n0", "node: n1"));
        }),
    ];
    for (what, change) in changes {
        let mut case = Case::voting(3);
        let covers = |case: &Case| case.fleet.covers(0, &case.view);
        case.change(0, MS(0), change);
        assert_eq!(covers(&case), None, "{what}: nothing is extended there yet");
        assert_eq!(case.written(0, MS(0)).id, "f".repeat(32), "{what}: each wait has its own id");
        let waiting = case.write(0, MS(0));
        assert_eq!((waiting.state, waiting.max_ttl_ms), (MarkState::Waiting, TTL_MS), "{what}");
        assert_eq!(waiting.released_max_ttl_ms, Some(V1_MAX_TTL_MS));
        assert_eq!(covers(&case), Some(TTL_MS), "{what}: what is held there can be extended");
        case.waits(0, WAIT);
        let inspect = Verdict::InspectOthers { after: case.start.plus(WAIT) };
        assert_eq!(case.verdict(0, WAIT), inspect, "they tell what they have granted");
        for index in [1, 2] {
            case.change(index, WAIT, |_| ());
        }
        let admitted = case.written(0, WAIT);
        assert_eq!((admitted.state, &admitted.id), (MarkState::Admitted, &waiting.id), "{what}");
        let ttls = (admitted.max_ttl_ms, admitted.longest_ttl_ms, admitted.released_max_ttl_ms);
        assert_eq!(ttls, (V1_MAX_TTL_MS, Some(TTL_MS), None), "{what}");
    }
}

#[test]
fn a_wait_is_as_long_as_any_ttl_that_is_known() {
    let wait = |change: &dyn Fn(&mut Case)| {
        let mut case = Case::voting(3);
        change(&mut case);
        case.change(0, MS(0), |info| info.run_id = "another".to_owned());
        case.written(0, MS(0)).max_ttl_ms
    };
    assert_eq!(wait(&|_| ()), TTL_MS);
    assert_eq!(wait(&|case| case.view.wanted_ms = 12_000), 12_000);
    assert_eq!(wait(&|case| case.fleet.max_ttl = Some(MS(13_000))), 13_000);
    for index in [0, 2] {
        let of_node = |longest_ttl_ms, state, max_ttl_ms| {
            move |case: &mut Case| {
                let marker = Marker { state, max_ttl_ms, longest_ttl_ms, ..case.marker(index) };
                case.mark(index, MS(0), &marker);
            }
        };
        assert_eq!(wait(&of_node(Some(14_000), MarkState::Admitted, 60_000)), 14_000);
        assert_eq!(wait(&of_node(Some(14_000), MarkState::Waiting, 15_000)), 15_000);
        assert_eq!(wait(&of_node(Some(16_000), MarkState::Waiting, 15_000)), 16_000);
        // A client of version 1 wrote it.
        assert_eq!(wait(&of_node(None, MarkState::Admitted, 60_000)), 60_000);
    }
}

#[test]
fn nobody_asks_for_a_longer_ttl_than_the_marker_says() {
    for state in [MarkState::Admitted, MarkState::Waiting] {
        let mut case = Case::voting(3);
        let marker = Marker { state, max_ttl_ms: 70_000, ..case.marker(0) };
        case.mark(0, MS(0), &marker);
        case.view.wanted_ms = 80_000;
        let raised = case.written(0, MS(0));
        let max_ttl_ms = if state == MarkState::Admitted { 80_000 } else { 70_000 };
        assert_eq!(raised, Marker { longest_ttl_ms: Some(80_000), max_ttl_ms, ..marker.clone() });
        // One of version 1 has no line for it.
        case.mark(0, MS(0), &Marker { longest_ttl_ms: None, ..marker.clone() });
        let raised = case.written(0, MS(0));
        assert_eq!(raised, Marker { longest_ttl_ms: None, max_ttl_ms: 80_000, ..marker });
    }
}

#[test]
fn what_others_have_waited_counts_for_the_same_marker_of_the_same_process() {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.marker = None);
    let marker = case.write(0, MS(0));
    case.change(0, MS(1_000), |info| info.waited = MS(4_000));
    case.waits(0, WAIT.saturating_sub(MS(3_000)));
    // Less than what is known says nothing.
    case.change(0, MS(2_000), |info| info.waited = MS(1_000));
    case.waits(0, WAIT.saturating_sub(MS(3_000)));
    // Another line in it is no other marker.
    case.mark(0, MS(2_000), &Marker { longest_ttl_ms: Some(11_000), ..marker.clone() });
    case.waits(0, WAIT.saturating_sub(MS(3_000)));
    let other = Marker { id: "e".repeat(32), ..marker };
    case.change(0, MS(2_000), |info| {
        (info.marker, info.waited) = (Some(other.to_string()), MS(0));
    });
    case.waits(0, WAIT + MS(2_000));
}

#[test]
fn a_durable_node_need_not_wait_where_that_is_trusted() {
    for (is_durable, trusts_durability) in [(true, true), (true, false), (false, true)] {
        let mut case = Case::voting(3);
        case.change(0, MS(0), |info| {
            (info.run_id, info.is_durable) = ("another".to_owned(), is_durable);
        });
        case.fleet.trusts_durability = trusts_durability;
        let is_admitted = case.written(0, MS(0)).state == MarkState::Admitted;
        assert_eq!(is_admitted, is_durable && trusts_durability);
        // What it has on its disk is another's, or nothing, or only that it waits.
        let other = Marker { node: NodeName::new("n1"), ..case.marker(0) };
        let waiting = Marker { state: MarkState::Waiting, ..case.marker(0) };
        for marker in [Some(other), Some(waiting), None] {
            case.change(0, MS(0), |info| info.marker = marker.map(|marker| marker.to_string()));
            assert_eq!(case.written(0, MS(0)).state, MarkState::Waiting);
        }
    }
}

#[test]
fn a_floor_is_above_all_that_was_granted_also_if_all_data_is_lost() {
    let floor = |change: &dyn Fn(&mut Case)| {
        let mut case = Case::voting(3);
        case.change(0, MS(0), |info| info.marker = None);
        let waiting = case.write(0, MS(0));
        assert_eq!(waiting.floor, 0);
        for index in [1, 2] {
            case.change(index, WAIT, |_| ());
        }
        change(&mut case);
        case.written(0, WAIT).floor
    };
    let max = |index, max: u64| {
        move |case: &mut Case| case.change(index, WAIT, |info| info.max = Some(max))
    };
    let above = TODAYS_FLOOR + 77;
    assert_eq!(floor(&|_| ()), TODAYS_FLOOR);
    assert_eq!(floor(&max(1, above)), above, "a clock is behind");
    assert_eq!(floor(&max(0, above)), above, "its own");
    assert_eq!(
        floor(&|case| case.change(0, MS(0), |f| f.unix_ms = Some(TODAY_MS + 9))),
        TODAYS_FLOOR
    );
    let earlier = floor(&|case| {
        case.change(0, MS(0), |info| info.unix_ms = Some(1_700_000_000_000));
    });
    assert_eq!(earlier, TODAYS_FLOOR, "what others have is read");
    // Those that were not read after the wait may have granted more.
    let unobserved = |case: &mut Case| {
        max(1, above)(case);
        case.view.nodes[2] = None;
    };
    assert_eq!(floor(&unobserved), above + UNOBSERVED_TOKENS);
}

#[test]
fn a_floor_of_version_1_is_replaced_and_nothing_else_of_its_marker() {
    let mut case = Case::voting(3);
    let released = Marker { floor: 7, longest_ttl_ms: None, ..case.marker(0) };
    case.mark(0, MS(0), &released);
    let written = case.written(0, MS(0));
    assert!(written.floor >= TODAYS_FLOOR && written.id != released.id);
    assert_eq!(Marker { floor: 7, id: released.id.clone(), ..written }, released);
}

#[test]
fn another_list_of_nodes_is_another_fleet() {
    let mut case = Case::voting(3);
    case.view.had_own = Vec::new();
    let other = Marker { members: "n0,n1,n3".to_owned(), ..case.marker(0) };
    case.mark(0, MS(0), &other);
    case.is_refused(Refusal::OtherMembers("n0,n1,n3".to_owned()));
    let mut case = Case::fresh(3);
    case.fleet.is_new = true;
    case.mark(0, MS(0), &other);
    assert_eq!(case.write(0, MS(0)).members, "n0,n1,n2", "it is taken over");
    // But not back again.
    case.mark(0, MS(0), &other);
    case.is_refused(Refusal::OtherMembers("n0,n1,n3".to_owned()));
    // In which order they are listed does not matter.
    case.fleet.names.reverse();
    assert_eq!(members(&case.fleet.names), "n0,n1,n2");
}

#[test]
fn a_node_that_stands_alone_is_ours_whatever_its_clients_call_it() {
    let mut case = Case::voting(1);
    let name = || NodeName::new("localhost:6379");
    let other = Marker { node: name(), members: name().to_string(), ..case.marker(0) };
    case.mark(0, MS(0), &other);
    assert_eq!(case.verdict(0, MS(0)), Verdict::Vote);
    // Clients of version 1 compare the names.
    case.change(0, MS(0), |info| info.run_id = "another".to_owned());
    let waiting = case.written(0, MS(0));
    assert_eq!((&waiting.node, &waiting.members), (&other.node, &other.members));
    case.mark(0, MS(0), &Marker { members: "a,b,c".to_owned(), ..other });
    case.is_refused(Refusal::OtherMembers("a,b,c".to_owned()));
}

#[test]
fn what_is_no_marker_is_not_written_over() {
    let mut case = Case::voting(3);
    case.change(0, MS(0), |info| info.marker = Some("x".to_owned()));
    case.is_refused(Refusal::NoMarker("q:marker".to_owned()));
}

#[test]
fn what_cannot_be_a_node_is_refused() {
    let refused = |change: &dyn Fn(&mut Facts), expected: Refusal| {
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
    let forbidden =
        Refusal::Forbidden { commands: "GET, SET".to_owned(), key: "q:marker".to_owned() };
    refused(&|f| f.forbidden = ["GET", "SET"].map(str::to_owned).into(), forbidden);
}

#[test]
fn a_node_that_evicted_keys_may_have_forgotten() {
    for state in [MarkState::Admitted, MarkState::Waiting] {
        let mut case = Case::voting(3);
        let evicts = |case: &mut Case, evicted| {
            case.change(0, MS(0), |info| {
                (info.eviction, info.evicted) = (Some("volatile-lru".to_owned()), Some(evicted));
            });
        };
        let before = Marker { state, max_ttl_ms: TTL_MS, ..case.marker(0) };
        case.mark(0, MS(0), &before);
        evicts(&mut case, 5);
        let counted = case.written(0, MS(0));
        assert_eq!(counted, Marker { evicted: Some(5), ..before.clone() }, "from now on");
        case.mark(0, MS(0), &counted);
        let is_waiting = !matches!(case.verdict(0, MS(0)), Verdict::Vote);
        assert_eq!(is_waiting, state == MarkState::Waiting);
        for evicted in [6, 0] {
            evicts(&mut case, evicted);
            let waits = case.written(0, MS(0));
            assert_eq!((waits.state, waits.evicted), (MarkState::Waiting, Some(evicted)));
            assert_ne!(waits.id, before.id, "it waits anew");
        }
        case.fleet.allows_eviction = true;
        assert_eq!(!matches!(case.verdict(0, MS(0)), Verdict::Vote), is_waiting);
    }
}

#[test]
fn one_server_under_two_names_is_one_node() {
    let mut case = Case::voting(3);
    case.change(2, MS(0), |info| info.run_id = "run 0".to_owned());
    let same = Verdict::Refused(Refusal::SameServer(NodeName::new("n0")));
    assert_eq!(case.verdict(2, MS(0)), same);
    // One that has gone may be at another address now.
    case.view.nodes[0].as_mut().unwrap().is_reachable = false;
    assert_eq!(case.written(2, MS(0)).state, MarkState::Waiting);
}
