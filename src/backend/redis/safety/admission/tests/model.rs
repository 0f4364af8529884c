//! An exhaustive model of one node and two clients. It checks that at most one client counts the
//! node's vote at any time. Any two quorums share a node, so this implies mutual exclusion.
//!
//! Clients inspect, write markers, acquire, extend, release and pause in any order, acting on
//! arbitrarily stale observations. This includes every behaviour of a real client. Time is
//! discrete. A key lives for its TTL, and its vote counts equally long from the request; in
//! practice, the drift allowance ensures that the vote ends first.
//!
//! Disabling any one rule must produce a violation.

use std::{
    array,
    collections::{HashSet, VecDeque},
};

/// A marker. `line` is the longest requested TTL, and `wait` is the quarantine duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Text {
    id: u8,
    is_admitted: bool,
    line: u8,
    wait: u8,
    /// The elapsed quarantine time that clients have stored.
    waited: u8,
    /// The age of the date by the node's clock, if there is one.
    age: Option<u8>,
}

impl Text {
    fn admitted(id: u8, line: u8) -> Self {
        Self { id, is_admitted: true, line, wait: 0, waited: 0, age: None }
    }
}

/// The lock's owner and remaining TTL.
type Lock = Option<(u8, u8)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Server {
    text: Option<Text>,
    /// Whether the marker was written for the current process.
    is_own: bool,
    lock: Lock,
    /// An earlier snapshot of the marker and lock.
    disk: Option<(Option<Text>, Lock)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Client {
    /// The marker at the last inspection; `None` if this connection has had no inspection.
    #[expect(clippy::option_option, reason = "distinguishes no inspection from no marker")]
    observed: Option<Option<Text>>,
    is_own: bool,
    /// A lower bound on the elapsed quarantine time.
    known: u8,
    /// The remaining validity of the node's vote.
    vote: u8,
}

type World = (Server, [Client; 2]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Flush,
    /// A restart without data.
    Empty,
    /// A restart with all data.
    All,
    /// A restart that keeps the marker but loses the lock.
    LockLost,
    /// A restart with older data.
    Old,
    /// A failover to a replica and back, in one process.
    FailoverAndBack,
    /// The node's clock steps forward while it has no lock.
    ClockStep,
}

#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each rule can be disabled separately")]
struct Rules {
    ttls: [u8; 2],
    faults: &'static [Fault],
    /// The minimum quarantine duration, configured in all clients.
    max_ttl: u8,
    /// Whether a node without a marker skips the quarantine.
    is_new_fleet: bool,
    /// Whether clients date the marker, instead of storing the time that they have waited.
    has_dates: bool,
    date_counts_for_one_marker: bool,
    date_follows_the_marker: bool,
    inspects_each_connection: bool,
    vote_compares_the_id: bool,
    marker_counts_for_its_process: bool,
    admission_replaces_a_waiting_marker: bool,
    writer_compares_the_whole_text: bool,
    wait_counts_for_one_marker: bool,
    line_is_raised_first: bool,
    line_counts_for_its_process: bool,
    admission_keeps_the_line: bool,
    only_a_vote_that_counts_is_extended: bool,
    keys_are_put_back_only_where_admitted: bool,
}

const PROTOCOL: Rules = Rules {
    ttls: [2, 2],
    faults: &[Fault::Flush, Fault::Old],
    max_ttl: 0,
    is_new_fleet: false,
    has_dates: true,
    date_counts_for_one_marker: true,
    date_follows_the_marker: true,
    inspects_each_connection: true,
    vote_compares_the_id: true,
    marker_counts_for_its_process: true,
    admission_replaces_a_waiting_marker: true,
    writer_compares_the_whole_text: true,
    wait_counts_for_one_marker: true,
    line_is_raised_first: true,
    line_counts_for_its_process: true,
    admission_keeps_the_line: true,
    only_a_vote_that_counts_is_extended: true,
    keys_are_put_back_only_where_admitted: true,
};
const TWO_TTLS: Rules = Rules { ttls: [1, 2], faults: &[Fault::All, Fault::LockLost], ..PROTOCOL };

/// The placeholder ID of a new marker, until the state is normalized.
const NEW: u8 = u8::MAX;

/// Renumbers IDs by first appearance, to keep the state space finite.
fn normalize((mut server, mut clients): World) -> World {
    let mut ids = Vec::new();
    let mut number = |text: &mut Option<Text>| {
        let Some(text) = text else { return };
        let index = ids.iter().position(|id| *id == text.id).unwrap_or_else(|| {
            ids.push(text.id);
            ids.len() - 1
        });
        text.id = u8::try_from(index).unwrap();
    };
    number(&mut server.text);
    if let Some((text, _)) = &mut server.disk {
        number(text);
    }
    clients.iter_mut().filter_map(|client| client.observed.as_mut()).for_each(number);
    (server, clients)
}

impl Rules {
    /// Advances the node's clock, which ages every copy of a date.
    fn with_older_dates(self, (mut server, mut clients): World) -> World {
        let observed = clients.iter_mut().filter_map(|client| client.observed.as_mut());
        let saved = server.disk.as_mut().map(|(text, _)| text);
        for text in observed.chain(saved).chain([&mut server.text]).flatten() {
            text.age = text.age.map(|age| (age + 1).min(self.ttls[0].max(self.ttls[1])));
        }
        (server, clients)
    }

    fn after_time(self, world: World) -> World {
        let (mut server, mut clients) = self.with_older_dates(world);
        let older = |lock: Lock| lock.filter(|(_, left)| *left > 1).map(|(c, left)| (c, left - 1));
        server.lock = older(server.lock);
        server.disk = server.disk.map(|(text, lock)| (text, older(lock)));
        for client in &mut clients {
            let waits = match client.observed {
                Some(Some(text)) => client.is_own && !text.is_admitted,
                Some(None) => !self.admission_replaces_a_waiting_marker,
                None => false,
            };
            client.known = (client.known + u8::from(waits)).min(self.ttls[0].max(self.ttls[1]));
            client.vote = client.vote.saturating_sub(1);
        }
        (server, clients)
    }

    fn after_fault(self, fault: Fault, (server, mut clients): World) -> Option<World> {
        let restarted = |text, lock, disk| Server { text, is_own: false, lock, disk };
        let server = match fault {
            Fault::Flush => {
                return Some((Server { text: None, is_own: false, lock: None, ..server }, clients));
            }
            Fault::FailoverAndBack => {
                let (text, lock) = server.disk?;
                return Some((Server { text, lock, ..server }, clients));
            }
            Fault::ClockStep => {
                return server.lock.is_none().then(|| self.with_older_dates((server, clients)));
            }
            Fault::Empty => restarted(None, None, None),
            Fault::All => restarted(server.text, server.lock, None),
            Fault::LockLost => restarted(server.text, None, None),
            Fault::Old => {
                let (text, lock) = server.disk?;
                restarted(text, lock, server.disk)
            }
        };
        if self.inspects_each_connection {
            for client in &mut clients {
                *client = Client { observed: None, is_own: false, known: 0, ..*client };
            }
        }
        Some((server, clients))
    }

    fn next(self, world: World) -> Vec<World> {
        let (server, _) = world;
        let mut all = vec![self.after_time(world)];
        all.extend(self.faults.iter().filter_map(|fault| self.after_fault(*fault, world)));
        if self.faults.iter().any(|fault| matches!(fault, Fault::Old | Fault::FailoverAndBack)) {
            let disk = Some((server.text, server.lock));
            all.push((Server { disk, ..server }, world.1));
        }
        for number in 0..2 {
            all.extend(self.steps(number, server, world.1[number]).into_iter().map(
                |(server, client)| {
                    (server, array::from_fn(|of| if of == number { client } else { world.1[of] }))
                },
            ));
        }
        all
    }

    /// Returns the marker that replaces `old` when a quarantine begins.
    fn waiting(self, old: Option<Text>, line: u8, wait: u8) -> Text {
        let age = if self.date_counts_for_one_marker { None } else { old.and_then(|old| old.age) };
        Text { id: NEW, is_admitted: false, line, wait, waited: 0, age }
    }

    /// Returns the waiting marker with the progress that a client can add to it.
    fn with_progress(self, text: Text, me: Client) -> Option<Text> {
        if !self.has_dates {
            return (me.known > text.waited).then_some(Text { waited: me.known, ..text });
        }
        // An unadjusted clock reading can predate the marker.
        let age = Some(u8::from(!self.date_follows_the_marker));
        text.age.is_none().then_some(Text { age, ..text })
    }

    /// Returns the states that one client can reach in one step.
    fn steps(self, number: usize, server: Server, me: Client) -> Vec<(Server, Client)> {
        let mut all = Vec::new();
        let (name, ttl) = (u8::try_from(number).unwrap(), self.ttls[number]);
        let is_mine = server.lock.is_some_and(|(owner, _)| owner == name);
        if me.observed != Some(server.text) || me.is_own != server.is_own {
            let is_own =
                server.is_own || !self.marker_counts_for_its_process && server.text.is_some();
            let mut known = server.text.map_or_default(|text| text.age.unwrap_or(text.waited));
            let is_same = matches!((me.observed, server.text), (Some(Some(observed)), Some(text)) if observed.id == text.id);
            if is_same && me.is_own && is_own || !self.wait_counts_for_one_marker {
                known = known.max(me.known);
            }
            all.push((server, Client { observed: Some(server.text), is_own, known, ..me }));
        }
        if is_mine || me.vote > 0 {
            let lock = server.lock.filter(|_| !is_mine);
            all.push((Server { lock, ..server }, Client { vote: 0, ..me }));
        }
        // The client holds the lock through other nodes, and repairs this one.
        let puts_back = !self.keys_are_put_back_only_where_admitted && number == 1;
        if puts_back && server.lock.is_none() && server.text.is_some_and(|text| !text.is_admitted) {
            all.push((Server { lock: Some((name, ttl)), ..server }, me));
        }
        let Some(observed) = me.observed else { return all };
        let granted = (Server { lock: Some((name, ttl)), ..server }, Client { vote: ttl, ..me });
        let may_extend = me.vote > 0 || puts_back || !self.only_a_vote_that_counts_is_extended;
        let is_covered = |text: Text| text.line >= ttl || !self.line_is_raised_first;
        let is_of_process = me.is_own || !self.line_counts_for_its_process;
        if is_mine && may_extend && is_of_process && observed.is_some_and(is_covered) {
            all.push(granted);
        }
        let write = |text: Text| {
            let is_as_seen = if self.writer_compares_the_whole_text {
                server.text == observed
            } else {
                server.text.map(|text| text.id) == observed.map(|text| text.id)
            };
            let written = Server { text: Some(text), is_own: true, ..server };
            (if is_as_seen { written } else { server }, me)
        };
        let Some(text) = observed.filter(|_| me.is_own) else {
            let old = observed.map_or_default(|text| text.line.max(text.wait));
            let mut wait = ttl.max(self.max_ttl).max(old);
            if observed.is_none() && me.vote == 0 && self.is_new_fleet {
                wait = 0;
            }
            all.push(write(self.waiting(observed, ttl, wait)));
            if !self.admission_replaces_a_waiting_marker && observed.is_none() && me.known >= wait {
                all.push(write(Text::admitted(NEW, ttl)));
            }
            return all;
        };
        if !text.is_admitted {
            all.extend(self.with_progress(text, me).map(write));
            if me.known >= text.wait {
                let line = if self.admission_keeps_the_line { text.line } else { ttl };
                all.push(write(Text::admitted(text.id, line)));
            }
        }
        if text.line < ttl && self.line_is_raised_first {
            all.push(write(Text { line: ttl, ..text }));
        } else if text.is_admitted
            && (is_mine || server.lock.is_none())
            && (server.text.is_some_and(|now| now.id == text.id) || !self.vote_compares_the_id)
        {
            all.push(granted);
        }
        all
    }

    /// Whether at most one client counts the node's vote in every reachable state.
    fn is_safe(self) -> bool {
        let server = Server { text: None, is_own: false, lock: None, disk: None };
        let client = Client { observed: None, is_own: false, known: 0, vote: 0 };
        let start = (server, [client; 2]);
        let (mut found, mut next) = (HashSet::from([start]), VecDeque::from([start]));
        while let Some(world) = next.pop_front() {
            for after in self.next(world) {
                let after = normalize(after);
                if after.1.iter().all(|client| client.vote > 0) {
                    return false;
                }
                if found.insert(after) {
                    next.push_back(after);
                }
            }
        }
        // Guard against a vacuous search.
        assert!(found.len() > 1_000, "{} states", found.len());
        true
    }
}

#[test]
#[ignore = "slow"]
fn vote_is_exclusive_despite_data_loss() {
    assert!(PROTOCOL.is_safe());
    assert!(Rules { has_dates: false, ..PROTOCOL }.is_safe());
    assert!(TWO_TTLS.is_safe());
    assert!(Rules { ttls: [1, 2], max_ttl: 2, ..PROTOCOL }.is_safe());
    assert!(Rules { faults: &[Fault::Flush, Fault::Empty], ..PROTOCOL }.is_safe());
}

#[test]
#[ignore = "slow"]
fn every_admission_rule_is_necessary() {
    let without = [
        Rules { date_counts_for_one_marker: false, ..PROTOCOL },
        Rules { date_follows_the_marker: false, ..PROTOCOL },
        Rules { vote_compares_the_id: false, ..PROTOCOL },
        Rules { inspects_each_connection: false, ..PROTOCOL },
        Rules { marker_counts_for_its_process: false, ..PROTOCOL },
        Rules { admission_replaces_a_waiting_marker: false, ..PROTOCOL },
        Rules { wait_counts_for_one_marker: false, ..PROTOCOL },
        Rules { only_a_vote_that_counts_is_extended: false, ..PROTOCOL },
        Rules { keys_are_put_back_only_where_admitted: false, ..PROTOCOL },
        Rules { line_is_raised_first: false, ..TWO_TTLS },
        Rules { writer_compares_the_whole_text: false, ..TWO_TTLS },
        Rules { line_counts_for_its_process: false, ..TWO_TTLS },
        Rules { admission_keeps_the_line: false, ..TWO_TTLS },
    ];
    for rules in without {
        assert!(!rules.is_safe(), "{rules:?}");
    }
}

// The limits documented in `docs/guarantees.md`.
#[test]
#[ignore = "slow"]
fn documented_limits_allow_violations() {
    let price = [
        Rules { faults: &[Fault::Flush, Fault::ClockStep], ..PROTOCOL },
        Rules { faults: &[Fault::FailoverAndBack], ..PROTOCOL },
        Rules { ttls: [1, 2], ..PROTOCOL },
        Rules { is_new_fleet: true, faults: &[Fault::Flush], ..PROTOCOL },
    ];
    for rules in price {
        assert!(!rules.is_safe(), "{rules:?}");
    }
}
