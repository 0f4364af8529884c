//! The liveness model has three nodes with instant script execution, lost votes and crashed
//! clients. It checks that, from every reachable state, all clients can finish without a further
//! fault and leave no lock behind. The production [`Tally`] decides each waiter's attempt.

use std::collections::{HashMap, HashSet};

use crate::{
    backend::redis::safety::tally::{Decision, Tally},
    types::{Answer, NodeFailure, NodeOutcome},
};

type Clients<C> = Vec<C>;

fn with<C: Clone>(clients: &Clients<C>, place: usize, change: impl FnOnce(&mut C)) -> Clients<C> {
    let mut clients = clients.clone();
    change(&mut clients[place]);
    clients
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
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

struct Model {
    /// Which nodes each client reaches.
    reach: Vec<Vec<usize>>,
    faults: u8,
    without: Option<Rule>,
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

    fn decision(&self, client: usize, nodes: &[Node]) -> Option<Decision> {
        let outcome = |(index, node): (usize, &Node)| {
            if !self.reach[client].contains(&index) {
                NodeOutcome::Failed(NodeFailure::Unresponsive)
            } else if node.lock == Some(client) && node.is_known {
                NodeOutcome::Answered(Answer::Done)
            } else {
                NodeOutcome::Answered(Answer::Queued { remaining: None })
            }
        };
        let outcomes: Vec<_> = nodes.iter().enumerate().map(outcome).collect();
        Tally::of(&outcomes).waiter_decision()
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
                    let decision = self.decision(client, nodes);
                    if decision == Some(Decision::Granted) {
                        next.push((to(client, Phase::Holds, 0), false));
                        continue;
                    }
                    for place in reach {
                        let asked = self.ask(client, *place, nodes, clients);
                        if asked != nodes[*place] {
                            next.push((at(*place, asked, 0), false));
                        }
                    }
                    if decision == Some(Decision::NoQuorum) && !self.lacks(Rule::GivingUp) {
                        next.push((to(client, Phase::Releases, 0), false));
                    } else if *faults > 0 {
                        next.push((to(client, Phase::Releases, 1), true));
                    }
                }
                Phase::Holds => next.push((to(client, Phase::Releases, 0), false)),
                Phase::Releases => {
                    let is_left = |n: &Node| n.lock == Some(client) || n.queue.contains(&client);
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
    fn search(&self) -> Option<usize> {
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
#[ignore = "slow"]
fn all_waiters_can_finish_without_leaking_locks() {
    for (reach, faults) in reaches() {
        let states = Model { reach, faults, without: None }.search();
        assert!(states.is_some_and(|states| states > 1_000), "{states:?}");
    }
}

#[test]
#[ignore = "slow"]
fn every_liveness_rule_is_necessary() {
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
