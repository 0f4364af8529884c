//! Two exhaustive models of the wait queue. Removing any rule must produce a violation.
//!
//! The safety model has one node and all its messages. It checks that at most one client counts the
//! node's vote at a time. Any two quorums share a node, so this implies mutual exclusion for any
//! number of nodes. Clients can request, yield, release, disconnect and reconnect at any time.
//!
//! The liveness model has three nodes with instant script execution, lost votes and crashed
//! clients. It checks that, from every reachable state, all clients can finish without a further
//! fault and leave no lock behind.
#![expect(
    clippy::arithmetic_side_effects,
    clippy::indexing_slicing,
    reason = "numbers are small, and a failing test may panic"
)]

use std::{
    collections::{HashMap, HashSet, VecDeque},
    hash::Hash,
};

type Clients<C> = Vec<C>;

fn with<C: Clone>(clients: &Clients<C>, place: usize, change: impl FnOnce(&mut C)) -> Clients<C> {
    let mut clients = clients.clone();
    change(&mut clients[place]);
    clients
}

/// The single-node safety model.
mod node {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Rule {
        /// A grant counts only if it carries the latest sequence number.
        Numbers,
        /// A client stops counting a vote when it offers to yield it.
        Offering,
        /// No grant counts after the release.
        EndByRelease,
        /// A retained vote has its TTL reset.
        NewTtl,
        /// The validity of a published vote starts no later than the hand-off.
        TimeOfHandOver,
        /// Every node that was sent a request must be sent a release.
        OwedRelease,
        /// A node is excluded while it may still execute requests from an old connection.
        LeavingOut,
        /// A node performs no hand-offs until it is admitted.
        Marker,
    }

    /// Sequence numbers start at 1. Zero means a release, or no request.
    #[derive(Clone, Default, PartialEq, Eq, Hash)]
    pub(super) struct Client {
        last: u8,
        /// The sequence number of the grant that the client counts.
        vote: u8,
        /// Requests in flight, in order. `old` holds those on a lost connection.
        out: Vec<u8>,
        old: Vec<u8>,
        /// Grants in flight, which can arrive in any order.
        grants: Vec<u8>,
        is_away: bool,
        is_done: bool,
    }

    #[derive(Clone, PartialEq, Eq, Hash)]
    pub(super) struct Node {
        lock: Option<usize>,
        /// The sequence number of the request that set the lock.
        set_for: u8,
        queue: Vec<u8>,
        is_admitted: bool,
    }

    pub(super) type State = (Node, Clients<Client>);

    pub(super) struct Model {
        pub(super) clients: usize,
        pub(super) max_requests: u8,
        pub(super) restarts: bool,
        pub(super) kills: bool,
        pub(super) without: Option<Rule>,
    }

    impl Model {
        fn lacks(&self, rule: Rule) -> bool {
            self.without == Some(rule)
        }

        fn start(&self) -> State {
            let queue = vec![0; self.clients];
            let node = Node { lock: None, set_for: 0, queue, is_admitted: true };
            (node, vec![Client::default(); self.clients])
        }

        fn is_bad(&self, (node, clients): &State) -> bool {
            let is_over =
                |c: &Client| c.is_done && !c.is_away && c.out.is_empty() && c.old.is_empty();
            let is_left = node.lock.is_some() || node.queue.iter().any(|number| *number > 0);
            let leaves = self.kills && !self.restarts && clients.iter().all(is_over) && is_left;
            clients.iter().filter(|c| c.vote > 0).count() > 1 || leaves
        }

        /// Models the script's handling of a request or release, including notifications.
        fn execute(
            &self,
            node: &Node,
            clients: &Clients<Client>,
            (client, number): (usize, u8),
            is_heard: bool,
            next: &mut Vec<State>,
        ) {
            let tell = |clients: &Clients<Client>, to: usize, number: u8, is_heard: bool| {
                with(clients, to, |c| {
                    if !c.is_away && is_heard && !c.grants.contains(&number) {
                        c.grants.push(number);
                        c.grants.sort_unstable();
                    }
                })
            };
            let mut node = node.clone();
            if number > 0 {
                if !node.is_admitted {
                    return next.push((node, clients.clone()));
                }
                if node.lock.is_none() {
                    node.queue[client] = 0;
                    (node.lock, node.set_for) = (Some(client), number);
                    return next.push((node, tell(clients, client, number, is_heard)));
                }
                if node.lock == Some(client) && self.lacks(Rule::NewTtl) {
                    return next.push((node, tell(clients, client, number, is_heard)));
                }
            }
            node.queue[client] = number;
            if node.lock != Some(client) {
                return next.push((node, clients.clone()));
            }
            if node.is_admitted || self.lacks(Rule::Marker) {
                for other in 0..self.clients {
                    let asked = std::mem::take(&mut node.queue[other]);
                    if asked == 0 {
                        continue;
                    }
                    (node.lock, node.set_for) = (Some(other), asked);
                    let told = tell(clients, other, asked, other != client || is_heard);
                    next.push((node.clone(), told));
                    // A disconnected client is either skipped or still appears subscribed.
                    if !clients[other].is_away || other == client {
                        return;
                    }
                }
            }
            (node.lock, node.set_for) = (None, 0);
            next.push((node, clients.clone()));
        }

        fn next(&self, (node, clients): &State) -> Vec<State> {
            let mut next = Vec::new();
            for (place, client) in clients.iter().enumerate() {
                let to =
                    |change: &dyn Fn(&mut Client)| (node.clone(), with(clients, place, change));
                if !client.is_away && !client.is_done {
                    if client.last < self.max_requests && client.out.len() < 2 {
                        next.push(to(&|c| {
                            c.last += 1;
                            c.out.push(c.last);
                            if !self.lacks(Rule::Offering) {
                                c.vote = 0;
                            }
                        }));
                    }
                    if client.last > 0 {
                        next.push(to(&|c| {
                            (c.vote, c.is_done) = (0, true);
                            c.out.push(0);
                        }));
                    }
                }
                for grant in &client.grants {
                    let is_last = *grant == client.last || self.lacks(Rule::Numbers);
                    let counts = is_last && (!client.is_done || self.lacks(Rule::EndByRelease));
                    next.push(to(&|c| {
                        c.grants.retain(|other| other != grant);
                        if counts {
                            c.vote = *grant;
                        }
                    }));
                }
                if let Some(first) = client.out.first() {
                    let left = with(clients, place, |c| {
                        c.out.remove(0);
                    });
                    self.execute(node, &left, (place, *first), !client.is_away, &mut next);
                }
                if let Some(first) = client.old.first() {
                    let left = with(clients, place, |c| {
                        c.old.remove(0);
                    });
                    self.execute(node, &left, (place, *first), false, &mut next);
                }
                if !client.is_away && client.old.is_empty() {
                    next.push(to(&|c| {
                        c.old = std::mem::take(&mut c.out);
                        c.grants.clear();
                        c.is_away = true;
                    }));
                }
                if client.is_away {
                    next.push(to(&|c| {
                        if self.kills {
                            c.old.clear();
                        } else if !c.old.is_empty() && !self.lacks(Rule::LeavingOut) {
                            (c.vote, c.is_done) = (0, true);
                        }
                        let owes = c.is_done && !self.lacks(Rule::OwedRelease);
                        c.out = if owes { vec![0] } else { Vec::new() };
                        c.grants.clear();
                        c.is_away = false;
                    }));
                }
            }
            self.expire_or_restart(node, clients, &mut next);
            next
        }

        /// Adds key expiry and node restarts. A key can expire at any time, but never before the
        /// grants that it backs.
        fn expire_or_restart(&self, node: &Node, clients: &Clients<Client>, next: &mut Vec<State>) {
            let end = |c: &mut Client, up_to: u8| {
                if c.vote <= up_to {
                    c.vote = 0;
                }
                if !self.lacks(Rule::TimeOfHandOver) {
                    c.grants.retain(|grant| *grant > up_to);
                }
            };
            if let Some(holder) = node.lock {
                let free = Node { lock: None, set_for: 0, ..node.clone() };
                next.push((free, with(clients, holder, |c| end(c, node.set_for))));
            }
            if !node.is_admitted {
                let mut clients = clients.clone();
                for client in &mut clients {
                    end(client, u8::MAX);
                }
                next.push((Node { is_admitted: true, ..node.clone() }, clients));
            } else if self.restarts {
                let cut_off = clients.iter().map(|c| Client {
                    out: Vec::new(),
                    old: Vec::new(),
                    grants: Vec::new(),
                    is_away: true,
                    ..*c
                });
                let cut_off: Clients<Client> = cut_off.collect();
                // The node can restart with any older state.
                let all = clients.iter().map(|c| c.last).collect();
                for lock in std::iter::once(None).chain((0..self.clients).map(Some)) {
                    for queue in [&node.queue, &vec![0; self.clients], &all] {
                        let queue = queue.clone();
                        let node = Node { lock, set_for: 0, queue, is_admitted: false };
                        next.push((node, cut_off.clone()));
                    }
                }
            }
        }

        /// Returns the number of states, or `None` if an unsafe state is reachable.
        pub(super) fn search(&self) -> Option<usize> {
            let start = self.start();
            let (mut seen, mut todo) = (HashSet::from([start.clone()]), VecDeque::from([start]));
            while let Some(state) = todo.pop_front() {
                for next in self.next(&state) {
                    if seen.insert(next.clone()) {
                        if self.is_bad(&next) {
                            return None;
                        }
                        todo.push_back(next);
                    }
                }
            }
            Some(seen.len())
        }
    }
}

/// The three-node liveness model.
mod fleet {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Rule {
        /// A client with votes but no quorum offers to yield them.
        Offers,
        /// All nodes order their queues identically.
        OneOrder,
        /// A client without a vote retries.
        AskingAgain,
        /// A client that cannot reach a quorum gives up.
        GivingUp,
    }

    #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
    enum Phase {
        Waits,
        Holds,
        Releases,
        Gone,
        Dead,
    }

    #[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    struct Node {
        lock: Option<usize>,
        /// Whether the owner has been notified of the grant.
        is_known: bool,
        queue: Vec<usize>,
    }

    type State = (Vec<Node>, Clients<Phase>, u8);

    pub(super) struct Model {
        /// Which nodes each client reaches.
        pub(super) reach: Vec<Vec<usize>>,
        pub(super) faults: u8,
        pub(super) without: Option<Rule>,
    }

    impl Model {
        fn lacks(&self, rule: Rule) -> bool {
            self.without == Some(rule)
        }

        fn hand_over(&self, place: usize, node: &mut Node, clients: &Clients<Phase>) {
            let own_order = if self.lacks(Rule::OneOrder) { place } else { 0 };
            (node.lock, node.is_known) = (None, false);
            for turn in 0..clients.len() {
                let next = (turn + own_order) % clients.len();
                let is_there = node.queue.contains(&next);
                node.queue.retain(|client| *client != next);
                if is_there && clients[next] != Phase::Dead {
                    (node.lock, node.is_known) = (Some(next), true);
                    return;
                }
            }
        }

        fn ask(&self, client: usize, place: usize, nodes: &[Node], all: &Clients<Phase>) -> Node {
            let mut node = nodes[place].clone();
            let has_asked = node.lock == Some(client) || node.queue.contains(&client);
            if node.lock.is_none() {
                (node.lock, node.is_known) = (Some(client), true);
                return node;
            }
            if has_asked && self.lacks(Rule::AskingAgain)
                || node.lock == Some(client) && node.is_known && self.lacks(Rule::Offers)
            {
                return node;
            }
            if !node.queue.contains(&client) {
                node.queue.push(client);
                node.queue.sort_unstable();
            }
            if node.lock == Some(client) {
                self.hand_over(place, &mut node, all);
            }
            node
        }

        /// Returns each successor state and whether the transition is a fault.
        fn next(&self, (nodes, clients, faults): &State) -> Vec<(State, bool)> {
            let mut next = Vec::new();
            let at = |place: usize, node: Node, used: u8| {
                let mut nodes = nodes.clone();
                nodes[place] = node;
                (nodes, clients.clone(), faults - used)
            };
            let to = |client: usize, phase: Phase, used: u8| {
                (nodes.clone(), with(clients, client, |one| *one = phase), faults - used)
            };
            for (client, phase) in clients.iter().enumerate() {
                let reach = &self.reach[client];
                match phase {
                    Phase::Waits => {
                        let votes = nodes.iter().filter(|n| n.lock == Some(client) && n.is_known);
                        if votes.count() >= 2 {
                            next.push((to(client, Phase::Holds, 0), false));
                            continue;
                        }
                        for place in reach {
                            let asked = self.ask(client, *place, nodes, clients);
                            if asked != nodes[*place] {
                                next.push((at(*place, asked, 0), false));
                            }
                        }
                        if reach.len() < 2 && !self.lacks(Rule::GivingUp) {
                            next.push((to(client, Phase::Releases, 0), false));
                        } else if *faults > 0 {
                            next.push((to(client, Phase::Releases, 1), true));
                        }
                    }
                    Phase::Holds => next.push((to(client, Phase::Releases, 0), false)),
                    Phase::Releases => {
                        let is_left =
                            |n: &Node| n.lock == Some(client) || n.queue.contains(&client);
                        let mut has_left = true;
                        for place in reach.iter().filter(|place| is_left(&nodes[**place])) {
                            has_left = false;
                            let mut node = nodes[*place].clone();
                            node.queue.retain(|other| *other != client);
                            if node.lock == Some(client) {
                                self.hand_over(*place, &mut node, clients);
                            }
                            next.push((at(*place, node, 0), false));
                        }
                        if has_left {
                            next.push((to(client, Phase::Gone, 0), false));
                        }
                    }
                    Phase::Gone | Phase::Dead => {}
                }
                if matches!(phase, Phase::Waits | Phase::Holds) && *faults > 0 {
                    next.push((to(client, Phase::Dead, 1), true));
                }
            }
            for (place, node) in nodes.iter().enumerate() {
                let Some(holder) = node.lock else { continue };
                if matches!(clients[holder], Phase::Dead | Phase::Gone) {
                    let free = Node { lock: None, is_known: false, queue: node.queue.clone() };
                    next.push((at(place, free, 0), false));
                }
                if node.is_known && clients[holder] == Phase::Waits && *faults > 0 {
                    next.push((at(place, Node { is_known: false, ..node.clone() }, 1), true));
                }
            }
            next
        }

        /// Returns `true` if every client has finished or crashed, and no lock is left behind.
        fn is_good((nodes, clients, _): &State) -> bool {
            let is_over = |client: usize| clients[client] == Phase::Gone;
            clients.iter().all(|phase| matches!(phase, Phase::Gone | Phase::Dead))
                && nodes.iter().all(|n| n.lock.is_none() && !n.queue.iter().any(|c| is_over(*c)))
        }

        /// Returns the number of states, or `None` if there can be two holders or a deadlock.
        pub(super) fn search(&self) -> Option<usize> {
            let clients = self.reach.len();
            let start = (vec![Node::default(); 3], vec![Phase::Waits; clients], self.faults);
            let mut indices = HashMap::from([(start.clone(), 0)]);
            let (mut states, mut before) = (vec![start], vec![Vec::new()]);
            let mut place = 0;
            while place < states.len() {
                for (next, is_fault) in self.next(&states[place].clone()) {
                    let holders = next.1.iter().filter(|phase| **phase == Phase::Holds);
                    if holders.count() > 1 {
                        return None;
                    }
                    let known = *indices.entry(next.clone()).or_insert_with(|| {
                        states.push(next);
                        before.push(Vec::new());
                        states.len() - 1
                    });
                    if !is_fault {
                        before[known].push(place);
                    }
                }
                place += 1;
            }
            // Find the states from which a good final state is reachable.
            let good = (0..states.len()).filter(|place| Self::is_good(&states[*place]));
            let mut todo: Vec<usize> = good.collect();
            let mut live: HashSet<usize> = todo.iter().copied().collect();
            while let Some(place) = todo.pop() {
                for earlier in &before[place] {
                    if live.insert(*earlier) {
                        todo.push(*earlier);
                    }
                }
            }
            (live.len() == states.len()).then_some(states.len())
        }
    }
}

#[test]
fn at_most_one_client_counts_a_vote_of_a_node() {
    let whole = |clients, max_requests, restarts, kills| {
        node::Model { clients, max_requests, restarts, kills, without: None }.search()
    };
    for (clients, max_requests, restarts, kills) in
        [(2, 3, false, true), (2, 2, true, true), (2, 3, false, false), (3, 1, false, true)]
    {
        let states = whole(clients, max_requests, restarts, kills);
        assert!(
            states.is_some_and(|states| states > 1_000),
            "{clients}, {max_requests}: {states:?}"
        );
    }
}

#[test]
fn every_safety_rule_is_necessary() {
    use node::{Model, Rule};
    let usual = [
        Rule::Numbers,
        Rule::Offering,
        Rule::EndByRelease,
        Rule::NewTtl,
        Rule::TimeOfHandOver,
        Rule::OwedRelease,
    ];
    for rule in usual {
        let without = Some(rule);
        let model = Model { clients: 2, max_requests: 2, restarts: false, kills: true, without };
        assert_eq!(model.search(), None, "{rule:?}");
    }
    let without = Some(Rule::LeavingOut);
    let model = Model { clients: 2, max_requests: 3, restarts: false, kills: false, without };
    assert_eq!(model.search(), None, "{without:?}");
    let without = Some(Rule::Marker);
    let model = Model { clients: 3, max_requests: 1, restarts: true, kills: true, without };
    assert_eq!(model.search(), None, "{without:?}");
}

/// Returns topologies for three clients: fully connected, a different pair of nodes per client, and
/// one client limited to a single node.
fn reaches() -> [(Vec<Vec<usize>>, u8); 3] {
    [
        (vec![vec![0, 1, 2]; 3], 1),
        (vec![vec![0, 1], vec![1, 2], vec![0, 2]], 1),
        (vec![vec![0], vec![0, 1], vec![0, 1]], 1),
    ]
}

#[test]
fn all_waiters_can_finish_without_leaking_locks() {
    for (reach, faults) in reaches() {
        let states = fleet::Model { reach, faults, without: None }.search();
        assert!(states.is_some_and(|states| states > 1_000), "{states:?}");
    }
}

#[test]
fn every_liveness_rule_is_necessary() {
    use fleet::{Model, Rule};
    let [(all, _), _, (parted, _)] = reaches();
    for (rule, reach) in [
        (Rule::Offers, &all),
        (Rule::OneOrder, &all),
        (Rule::AskingAgain, &all),
        (Rule::GivingUp, &parted),
    ] {
        let model = Model { reach: reach.clone(), faults: 1, without: Some(rule) };
        assert_eq!(model.search(), None, "{rule:?}");
    }
}
