//! The safety model has one node and all its messages. It checks that at most one client counts the
//! node's vote at a time. Any two quorums share a node, so this implies mutual exclusion for any
//! number of nodes. Clients can request, yield, release, disconnect and reconnect at any time.

use std::collections::HashSet;

use super::client::{Event, Response, Rules, TTL, Time, Waiter};

const START: Time = 1;

/// A rule of the scripts or the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A retained vote has its TTL reset.
    NewTtl,
    /// Every node that was sent a request must be sent a release.
    OwedRelease,
    /// A node performs no hand-offs until it is admitted.
    Marker,
    /// The driver reports that an old connection was killed only if it was.
    Kill,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Command {
    Acquire { number: u8 },
    Release,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Link {
    First,
    Lost,
    Second,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Client {
    /// `None` after the release.
    waiter: Option<Waiter>,
    link: Link,
    /// Commands in flight, in order. `old` holds those on a lost connection.
    out: Vec<Command>,
    old: Vec<Command>,
    /// The sequence number and waiting time of each hand-off in flight.
    hand_offs: Vec<(u8, Time)>,
    /// The client's entry in the node's queue.
    entry: Option<Entry>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    number: u8,
    since: Time,
    /// The connection that receives the hand-off.
    link: Link,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct LockKey {
    owner: usize,
    until: Time,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    now: Time,
    key: Option<LockKey>,
    /// The end of the node's quarantine, if it has lost data.
    quarantined_until: Option<Time>,
    /// In the order of the queue.
    clients: Vec<Client>,
}

impl State {
    fn owner(&self) -> Option<usize> {
        self.key.map(|key| key.owner)
    }

    fn set_key(&mut self, owner: usize) {
        self.key = Some(LockKey { owner, until: self.now + TTL });
    }

    fn is_admitted(&self) -> bool {
        self.quarantined_until.is_none_or(|until| self.now >= until)
    }
}

/// The faults and the size of a search.
#[derive(Clone, Copy, Debug)]
struct Scope {
    /// The most requests of each client.
    requests: &'static [usize],
    /// How far the clock advances.
    seconds: Time,
    /// The index of the client that can lose its connection.
    disconnects: Option<usize>,
    /// Whether a new connection kills the old one.
    kills: bool,
    loses_data: bool,
    without: Option<Rule>,
}

struct Model {
    scope: Scope,
    rules: Rules,
}

impl Model {
    fn lacks(&self, rule: Rule) -> bool {
        self.scope.without == Some(rule)
    }

    fn apply(&mut self, client: &mut Client, event: Event) {
        client.waiter = client.waiter.map(|waiter| self.rules.after(waiter, event));
    }

    fn is_bad(&self, state: &State) -> bool {
        let waiters = state.clients.iter().filter_map(|client| client.waiter);
        let votes = waiters.filter(|waiter| self.rules.relies_on_vote(*waiter, state.now)).count();

        let is_over = |client: &Client| {
            client.waiter.is_none() && client.link != Link::Lost && client.out.is_empty()
        };
        let is_left =
            state.key.is_some() || state.clients.iter().any(|client| client.entry.is_some());
        let must_be_empty =
            self.scope.kills && !self.scope.loses_data && state.clients.iter().all(is_over);
        votes > 1 || (must_be_empty && is_left)
    }

    /// Models `hand_off` in `queue.lua`: passes the key to the first of the waiters before `end`.
    ///
    /// Returns `false` if there is none. A waiter on a lost connection gets the key without noticing.
    fn hand_off(state: &mut State, end: usize) -> bool {
        for index in 0..end {
            let client = &mut state.clients[index];
            let Some(entry) = client.entry.take() else { continue };
            if entry.link == client.link {
                client.hand_offs.push((entry.number, state.now - entry.since));
            }
            state.set_key(index);
            return true;
        }
        false
    }

    /// Models `acquire.lua`, without its record of duplicates, which expires.
    fn acquire(&self, state: &mut State, index: usize, number: u8, link: Link) -> Response {
        if !state.is_admitted() {
            return Response::NotAdmitted;
        }
        let entry = Some(Entry { number, since: state.now, link });
        let has_key = state.owner() == Some(index);
        let is_taken = state.key.is_some() && !has_key;
        if is_taken || (has_key && number > 1 && Self::hand_off(state, index)) {
            state.clients[index].entry = entry;
            return Response::Queued;
        }

        state.clients[index].entry = None;
        if !(has_key && self.lacks(Rule::NewTtl)) {
            state.set_key(index);
        }
        Response::Granted
    }

    /// Models `release.lua`.
    fn release(&self, state: &mut State, index: usize) {
        state.clients[index].entry = None;
        if state.owner() == Some(index) {
            state.key = None;
            if state.is_admitted() || self.lacks(Rule::Marker) {
                Self::hand_off(state, state.clients.len());
            }
        }
    }

    /// Executes a command that was sent on `link`.
    fn execute(&mut self, state: &mut State, index: usize, command: Command, link: Link) {
        let Command::Acquire { number } = command else { return self.release(state, index) };
        let response = self.acquire(state, index, number, link);
        let client = &mut state.clients[index];
        if link == client.link {
            self.apply(client, Event::Response { number, response });
        }
    }

    /// Returns the states that a client can reach without the node.
    fn local_steps(&mut self, client: &Client, index: usize, now: Time) -> Vec<Client> {
        let Some(waiter) = client.waiter else { return Vec::new() };
        let mut steps = Vec::new();
        for event in [Event::Read, Event::Hold { now }] {
            steps.push(Client { waiter: Some(self.rules.after(waiter, event)), ..client.clone() });
        }
        for (position, &(number, waited)) in client.hand_offs.iter().enumerate() {
            let mut next = client.clone();
            next.hand_offs.remove(position);
            self.apply(&mut next, Event::HandOff { number, waited, now });
            steps.push(next);
        }
        if client.link == Link::Lost {
            return steps;
        }

        if self.rules.requests(waiter) < self.scope.requests[index] {
            let requested = self.rules.after(waiter, Event::Request { now });
            let number = self.rules.last_sent(requested);
            let mut next = Client { waiter: Some(requested), ..client.clone() };
            if number != self.rules.last_sent(waiter) {
                next.out.push(Command::Acquire { number });
            }
            steps.push(next);
        }
        if self.rules.requests(waiter) > 0 {
            let mut next = Client { waiter: None, hand_offs: Vec::new(), ..client.clone() };
            next.out.push(Command::Release);
            steps.push(next);
        }
        steps
    }

    /// Returns the client after it has lost or replaced its connection.
    fn link_step(&mut self, client: &Client) -> Option<Client> {
        let mut next = client.clone();
        match client.link {
            Link::First => {
                next.link = Link::Lost;
                next.old = std::mem::take(&mut next.out);
                next.hand_offs.clear();
                self.apply(&mut next, Event::ConnectionLost);
            }
            Link::Lost => {
                next.link = Link::Second;
                if self.scope.kills {
                    next.old.clear();
                }
                if self.scope.kills || self.lacks(Rule::Kill) {
                    self.apply(&mut next, Event::OldConnectionKilled);
                }
                if next.waiter.is_none() && !self.lacks(Rule::OwedRelease) {
                    next.out.push(Command::Release);
                }
            }
            Link::Second => return None,
        }
        Some(next)
    }

    /// Returns the states after a tick of the clock, or a loss of data that leaves any older key.
    fn node_steps(&self, state: &State) -> Vec<State> {
        let mut steps = Vec::new();
        if state.now < START + self.scope.seconds {
            let now = state.now + 1;
            steps.push(State {
                now,
                key: state.key.filter(|key| now < key.until),
                ..state.clone()
            });
        }
        if self.scope.loses_data && state.quarantined_until.is_none() {
            let until = state.now + TTL;
            let old_keys = (0..state.clients.len()).map(|owner| Some(LockKey { owner, until }));
            for key in old_keys.chain([None]) {
                steps.push(State { key, quarantined_until: Some(until), ..state.clone() });
            }
        }
        steps
    }

    fn next(&mut self, state: &State) -> Vec<State> {
        let mut steps = self.node_steps(state);
        for (index, client) in state.clients.iter().enumerate() {
            let mut changed = self.local_steps(client, index, state.now);
            if self.scope.disconnects == Some(index) {
                changed.extend(self.link_step(client));
            }
            for changed in changed.into_iter().filter(|changed| changed != client) {
                let mut next = state.clone();
                next.clients[index] = changed;
                steps.push(next);
            }

            if !client.out.is_empty() {
                let mut next = state.clone();
                let command = next.clients[index].out.remove(0);
                self.execute(&mut next, index, command, client.link);
                steps.push(next);
            }
            if !client.old.is_empty() {
                let mut next = state.clone();
                let command = next.clients[index].old.remove(0);
                self.execute(&mut next, index, command, Link::First);
                steps.push(next);
            }
        }
        steps
    }
}

/// Returns the number of states, or `None` if an unsafe state is reachable.
fn search(scope: Scope) -> Option<usize> {
    let client = Client {
        waiter: Some(Waiter::default()),
        link: Link::First,
        out: Vec::new(),
        old: Vec::new(),
        hand_offs: Vec::new(),
        entry: None,
    };
    let clients = vec![client; scope.requests.len()];
    let start = State { now: START, key: None, quarantined_until: None, clients };

    let mut model = Model { scope, rules: Rules::new() };
    let mut seen = HashSet::from([start.clone()]);
    let mut todo = vec![start];
    while let Some(state) = todo.pop() {
        for next in model.next(&state) {
            if model.is_bad(&next) {
                return None;
            }
            if !seen.contains(&next) {
                seen.insert(next.clone());
                todo.push(next);
            }
        }
    }
    Some(seen.len())
}

/// Two waiters repeat their requests while keys expire.
const EXPIRY: Scope = Scope {
    requests: &[2, 2],
    seconds: TTL,
    disconnects: None,
    kills: true,
    loses_data: false,
    without: None,
};
/// The later waiter, which can give its vote to the earlier one, loses its connection.
const RECONNECTION: Scope = Scope { requests: &[2, 3], seconds: 0, disconnects: Some(1), ..EXPIRY };
const STALE_REQUESTS: Scope = Scope { kills: false, ..RECONNECTION };
const DATA_LOSS: Scope = Scope { requests: &[1, 1, 1], loses_data: true, ..EXPIRY };

#[test]
fn at_most_one_client_counts_a_vote_of_a_node() {
    for scope in [EXPIRY, RECONNECTION, STALE_REQUESTS, DATA_LOSS] {
        let states = search(scope);
        assert!(states.is_some_and(|states| states > 1_000), "{scope:?}: {states:?}");
    }
}

#[test]
fn every_safety_rule_is_necessary() {
    for (rule, scope) in [
        (Rule::NewTtl, EXPIRY),
        (Rule::OwedRelease, RECONNECTION),
        (Rule::Kill, STALE_REQUESTS),
        (Rule::Marker, DATA_LOSS),
    ] {
        assert_eq!(search(Scope { without: Some(rule), ..scope }), None, "{rule:?}");
    }
}
