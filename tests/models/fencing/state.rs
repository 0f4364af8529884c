//! The model's state: nodes, messages and the progress of each attempt.

use super::{Attempt, Node, counters::ahead};

/// The global state. Nodes are interchangeable, so one sorted state represents all permutations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State<const N: usize, const K: usize> {
    pub(super) nodes: [Server<K>; N],
    pub(super) attempts: [Progress; K],
    pub(super) faults: u8,
}

/// One node and its message exchange with each attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Server<const K: usize> {
    pub(super) node: Node,
    /// The state that survives a crash.
    pub(super) disk: Node,
    /// The node has crashed and has not been readmitted.
    pub(super) is_down: bool,
    pub(super) with: [Exchange; K],
}

/// The messages between one node and one attempt. A token of 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Exchange {
    /// How many more times the acquire may execute.
    pub(super) acquires: u8,
    /// The lock is set, but the counter has not been incremented.
    pub(super) is_torn: bool,
    /// The grants that the node has replied with.
    pub(super) granted: [u64; 2],
    /// A grant whose reply has not been sent.
    pub(super) unanswered_grant: u64,
    /// The client may send raises to this node at any time, repeatedly.
    pub(super) is_requested: bool,
    /// A raise whose reply has not been sent.
    pub(super) unanswered_raise: bool,
    /// The token that the node has confirmed.
    pub(super) node_tokens: u64,
    /// The first grant since which the node has had the attempt's key without interruption.
    pub(super) unexpired_from: u64,
    /// The token was chosen from a grant of this node that is still unexpired.
    pub(super) is_counted: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    pub(super) phase: Phase,
    /// The largest token that was acquired before this attempt began or, if it succeeded with
    /// validity left, before it succeeded.
    pub(super) before: u64,
    pub(super) token: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Idle,
    Asking,
    Raising,
    Acquired,
    /// The attempt has failed, but its requests may still execute.
    Over,
}

impl<const N: usize, const K: usize> State<N, K> {
    pub(super) fn new(counters: [u64; N], acquires: u8, faults: u8, step: u64) -> Self {
        let with = [Exchange { acquires, ..Exchange::default() }; K];
        let nodes = counters.map(|number| {
            let fence = (number > 0).then_some(number);
            let node =
                Node { lock: None, fence, max: number.next_multiple_of(step), floor: 0, step };
            Server { node, disk: node, is_down: false, with }
        });
        Self { nodes, attempts: [Progress::default(); K], faults }
    }

    /// Returns the state with its nodes in canonical order.
    pub(super) fn sorted(mut self) -> Self {
        self.nodes.sort_unstable();
        self
    }

    pub(super) fn acquired(&self) -> impl Iterator<Item = &Progress> {
        self.attempts.iter().filter(|attempt| attempt.phase == Phase::Acquired)
    }

    pub(super) fn exchange(&mut self, n: usize, k: Attempt) -> &mut Exchange {
        &mut self.nodes[n].with[usize::from(k)]
    }

    /// Checks that no two successful attempts share a token.
    pub(super) fn is_unique(&self) -> bool {
        let mut tokens: Vec<u64> = self.acquired().map(|attempt| attempt.token).collect();
        tokens.sort_unstable();
        tokens.windows(2).all(|pair| pair[0] < pair[1])
    }

    /// Expires the votes of attempts that no longer have the key.
    pub(super) fn expire_votes(&mut self) {
        for server in &mut self.nodes {
            for (k, exchange) in (0..).zip(&mut server.with) {
                if server.node.lock != Some(k) {
                    (exchange.unexpired_from, exchange.is_counted) = (0, false);
                }
            }
        }
    }

    /// Checks that each token exceeds those of the attempts that precede it.
    pub(super) fn is_ordered(&self) -> bool {
        self.acquired().all(|attempt| attempt.token > attempt.before)
    }

    /// Checks that each node's `max` covers its counter's reserved range.
    pub(super) fn is_ahead(&self) -> bool {
        let mut nodes = self.nodes.iter().flat_map(|server| [server.node, server.disk]);
        nodes.all(|node| node.fence.is_none_or(|fence| node.max >= ahead(fence, node.step)))
    }
}

impl Exchange {
    pub(super) fn grants(&self) -> impl Iterator<Item = u64> + use<> {
        self.granted.into_iter().filter(|number| *number > 0)
    }

    pub(super) fn answer_grant(&mut self) {
        let number = std::mem::take(&mut self.unanswered_grant);
        if number > 0 && !self.granted.contains(&number) {
            self.granted[usize::from(self.granted[0] > 0)] = number;
            self.granted
                .sort_unstable_by_key(|number| if *number > 0 { *number } else { u64::MAX });
        }
    }
}
