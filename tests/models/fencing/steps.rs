//! The model's actions and state transitions.

use stateright::{Model, Property};

use super::{
    Attempt, Back, Disk, Node, ValidVotes, Variant,
    state::{Phase, State},
};
use crate::types::{fencing_token::FencingToken, majority::quorum};

/// A variant and its search parameters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Search<const N: usize, const K: usize> {
    pub(super) variant: Variant,
    /// The initial states cover every combination of counters from 0 to this value.
    pub(super) counters: u64,
    /// Enables symmetry reduction over nodes, which makes counterexamples harder to read.
    pub(super) reduce_symmetry: bool,
    /// Whether to check that `max` stays ahead of the counter, which the other properties rely on.
    pub(super) has_to_be_ahead: bool,
}

/// One step. `n` is a node, `k` an attempt, `read` the set of the other nodes that were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action<const N: usize> {
    Begin {
        k: Attempt,
    },
    Acquire {
        n: usize,
        k: Attempt,
    },
    /// The second half of a non-atomic acquire.
    Count {
        n: usize,
        k: Attempt,
    },
    /// The client chooses a token from the grants received so far.
    Decide {
        k: Attempt,
        grants: [u64; N],
        token: u64,
    },
    Raise {
        n: usize,
        k: Attempt,
    },
    Refill {
        n: usize,
        k: Attempt,
    },
    CounterVanishes {
        n: usize,
    },
    OtherResource {
        n: usize,
    },
    WriteOut {
        n: usize,
    },
    Crash {
        n: usize,
        is_empty: bool,
        read: u8,
    },
    Return {
        n: usize,
        read: u8,
    },
}

impl<const N: usize, const K: usize> Model for Search<N, K> {
    type State = State<N, K>;
    type Action = Action<N>;

    fn init_states(&self) -> Vec<Self::State> {
        let acquires = if self.variant.resent { 2 } else { 1 };
        let mut states = Vec::new();
        let choices = self.counters + 1;
        for combination in 0..choices.pow(u32::try_from(N).unwrap()) {
            let digit = |index: usize| combination / choices.pow(u32::try_from(index).unwrap());
            let counters = std::array::from_fn(|index| digit(index) % choices);
            let Variant { faults, step, .. } = self.variant;
            let state = self.alike(State::new(counters, acquires, faults, step));
            if !states.contains(&state) {
                states.push(state);
            }
        }
        states
    }

    fn actions(&self, state: &Self::State, actions: &mut Vec<Self::Action>) {
        let begun = |k: &Attempt| state.attempts[usize::from(*k)].phase != Phase::Idle;
        let attempts = || (0..u8::try_from(K).unwrap()).filter(begun);
        let next = attempts().count();
        if next < K {
            actions.push(Action::Begin { k: u8::try_from(next).unwrap() });
        }
        for k in attempts() {
            self.decisions(state, k, actions);
            for n in 0..N {
                actions.push(Action::Acquire { n, k });
                actions.push(Action::Count { n, k });
                actions.push(Action::Raise { n, k });
                actions.push(Action::Refill { n, k });
            }
        }
        for n in 0..N {
            actions.push(Action::CounterVanishes { n });
            actions.push(Action::OtherResource { n });
            self.crashes(state, n, actions);
        }
    }

    fn next_state(&self, last: &Self::State, action: Self::Action) -> Option<Self::State> {
        let mut state = *last;
        match action {
            Action::Begin { k } => {
                let before = state.acquired().map(|attempt| attempt.token).max().unwrap_or(0);
                let attempt = &mut state.attempts[usize::from(k)];
                (attempt.phase, attempt.before) = (Phase::Asking, before);
            }
            Action::Acquire { n, k } => self.acquire(&mut state, n, k)?,
            Action::Count { n, k } => self.count(&mut state, n, k)?,
            Action::Decide { k, grants, token } => self.decide(&mut state, k, &grants, token),
            Action::Raise { n, k } => self.raise(&mut state, n, k)?,
            Action::Refill { n, k } => self.repair(&mut state, n, k)?,
            Action::CounterVanishes { n } => {
                fault(&mut state.faults, self.variant.counters_vanish)?;
                state.nodes[n].node.counter_vanishes();
                if state.nodes == last.nodes {
                    return None;
                }
            }
            Action::OtherResource { n } => {
                fault(&mut state.faults, self.variant.other_resources)?;
                let node = &mut state.nodes[n].node;
                let mut other = Node { lock: None, fence: None, ..*node };
                (self.variant.protocol.acquire)(&mut other, 0).ok()?;
                node.max = other.max;
            }
            Action::WriteOut { n } => self.write_out(&mut state, n),
            Action::Crash { n, is_empty, read } => self.crash(&mut state, n, is_empty, read)?,
            Action::Return { n, read } => self.come_back(&mut state, n, read)?,
        }
        state.expire_votes();
        let state = self.alike(state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("unique", |_, state: &State<N, K>| state.is_unique()),
            Property::always("order", |_, state: &State<N, K>| state.is_ordered()),
            Property::always("ahead", |search: &Self, state: &State<N, K>| {
                !search.has_to_be_ahead || state.is_ahead()
            }),
            // Prevents the safety properties from holding vacuously.
            Property::sometimes("all acquire", |_, state: &State<N, K>| {
                state.acquired().count() == K
            }),
        ]
    }
}

fn some(number: u64) -> Option<FencingToken> {
    (number > 0).then_some(FencingToken::new(number))
}

/// Consumes one fault from the budget. Returns `None` if the fault is not allowed.
fn fault(left: &mut u8, may_happen: bool) -> Option<()> {
    *left = left.checked_sub(1).filter(|_| may_happen)?;
    Some(())
}

impl<const N: usize, const K: usize> Search<N, K> {
    fn alike(&self, state: State<N, K>) -> State<N, K> {
        if self.reduce_symmetry { state.sorted() } else { state }
    }

    /// Adds an action for each quorum of grants and each token that it allows.
    fn decisions(&self, state: &State<N, K>, k: Attempt, actions: &mut Vec<Action<N>>) {
        if state.attempts[usize::from(k)].phase != Phase::Asking {
            return;
        }
        let mut at_hand = vec![[0; N]];
        for (n, server) in state.nodes.iter().enumerate() {
            for number in server.with[usize::from(k)].grants() {
                let without: Vec<[u64; N]> =
                    at_hand.iter().filter(|grants| grants[n] == 0).copied().collect();
                at_hand.extend(without.into_iter().map(|mut grants| {
                    grants[n] = number;
                    grants
                }));
            }
        }
        for grants in at_hand {
            for token in (self.variant.protocol.tokens)(&grants.map(some)) {
                actions.push(Action::Decide { k, grants, token: token.get() });
            }
        }
    }

    fn crashes(&self, state: &State<N, K>, n: usize, actions: &mut Vec<Action<N>>) {
        let Some(crash) = self.variant.crash else { return };
        // Every set of the other nodes that may be read.
        let voting =
            |set: u8| (0..N).all(|m| set >> m & 1 == 0 || (m != n && !state.nodes[m].is_down));
        let readable = || (0..1_u8 << N).filter(|set| voting(*set));
        let sets = |reads: bool| readable().take(if reads { usize::MAX } else { 1 });
        if state.nodes[n].is_down {
            let reads = matches!(crash.back, Back::Reads | Back::WaitsThenReads);
            actions.extend(sets(reads).map(|read| Action::Return { n, read }));
            return;
        }
        if crash.disk != Disk::Empty {
            actions.push(Action::WriteOut { n });
        }
        for read in sets(crash.back == Back::ReadsThenWaits) {
            if matches!(crash.disk, Disk::Empty | Disk::EmptyOrStale) {
                actions.push(Action::Crash { n, is_empty: true, read });
            }
            if crash.disk != Disk::Empty {
                actions.push(Action::Crash { n, is_empty: false, read });
            }
        }
    }

    fn acquire(&self, state: &mut State<N, K>, n: usize, k: Attempt) -> Option<()> {
        let server = &mut state.nodes[n];
        let exchange = &mut server.with[usize::from(k)];
        if server.is_down || exchange.acquires == 0 || exchange.is_torn {
            return None;
        }
        server.node.lock_vanishes();
        if self.variant.torn {
            server.node.lock = Some(k);
            exchange.is_torn = true;
            return Some(());
        }
        let granted = (self.variant.protocol.acquire)(&mut server.node, k).ok()??;
        if self.variant.validity.is_some() && exchange.unexpired_from == 0 {
            exchange.unexpired_from = granted.get();
        }
        exchange.acquires -= 1;
        exchange.unanswered_grant = granted.get();
        self.answer(state, n);
        Some(())
    }

    fn count(&self, state: &mut State<N, K>, n: usize, k: Attempt) -> Option<()> {
        let server = &mut state.nodes[n];
        let exchange = &mut server.with[usize::from(k)];
        if !std::mem::take(&mut exchange.is_torn) {
            return None;
        }
        let lock = server.node.lock.take();
        let granted = (self.variant.protocol.acquire)(&mut server.node, k).ok()??;
        server.node.lock = lock;
        exchange.acquires -= 1;
        exchange.unanswered_grant = granted.get();
        self.answer(state, n);
        Some(())
    }

    fn decide(&self, state: &mut State<N, K>, k: Attempt, grants: &[u64; N], token: u64) {
        let attempt = &mut state.attempts[usize::from(k)];
        (attempt.phase, attempt.token) = (Phase::Raising, token);
        let requested =
            (self.variant.protocol.to_raise)(&grants.map(some), FencingToken::new(token));
        for (n, number) in grants.iter().enumerate() {
            let exchange = state.exchange(n, k);
            // Nodes whose grants arrive late also receive a raise. A node rejects it unless it
            // granted the lock to this attempt.
            let comes_later = *number == 0 && !self.variant.asks_first_quorum_only;
            exchange.is_requested = requested.contains(&n) || comes_later;
            exchange.is_counted = (1..=*number).contains(&exchange.unexpired_from);
            exchange.node_tokens = if exchange.is_requested { 0 } else { *number };
        }
        self.settle(state, k);
    }

    fn raise(&self, state: &mut State<N, K>, n: usize, k: Attempt) -> Option<()> {
        let token = FencingToken::new(state.attempts[usize::from(k)].token);
        let server = &mut state.nodes[n];
        let exchange = &mut server.with[usize::from(k)];
        if server.is_down || !exchange.is_requested {
            return None;
        }
        let raised = (self.variant.protocol.raise)(&mut server.node, (k, token)).ok()?;
        exchange.unanswered_raise |= raised;
        self.answer(state, n);
        raised.then_some(())
    }

    fn repair(&self, state: &mut State<N, K>, n: usize, k: Attempt) -> Option<()> {
        let attempt = state.attempts[usize::from(k)];
        let server = &mut state.nodes[n];
        if !self.variant.refills || attempt.phase != Phase::Acquired || server.is_down {
            return None;
        }
        server.node.lock_vanishes();
        let token = FencingToken::new(attempt.token);
        (self.variant.protocol.repair)(&mut server.node, (k, token)).ok()?.then_some(())
    }

    /// Replies to executed requests, unless the node must sync to disk first.
    fn answer(&self, state: &mut State<N, K>, n: usize) {
        if self.variant.crash.is_some_and(|crash| crash.disk == Disk::Durable) {
            return;
        }
        self.answer_all(state, n);
    }

    fn answer_all(&self, state: &mut State<N, K>, n: usize) {
        for k in 0..u8::try_from(K).unwrap() {
            let token = state.attempts[usize::from(k)].token;
            let exchange = state.exchange(n, k);
            exchange.answer_grant();
            if std::mem::take(&mut exchange.unanswered_raise) {
                exchange.node_tokens = token;
                self.settle(state, k);
            }
        }
    }

    fn settle(&self, state: &mut State<N, K>, k: Attempt) {
        let attempt = state.attempts[usize::from(k)];
        let node_tokens = state.nodes.map(|server| some(server.with[usize::from(k)].node_tokens));
        let token = FencingToken::new(attempt.token);
        if attempt.phase == Phase::Raising
            && (self.variant.protocol.is_confirmed)(&node_tokens, token)
        {
            let counts_all = self.variant.validity == Some(ValidVotes::All);
            let votes = state.nodes.iter().map(|server| server.with[usize::from(k)]);
            let valid =
                votes.filter(|vote| vote.is_counted || counts_all && vote.unexpired_from > 0);
            if valid.count() >= quorum(N) {
                let largest = state.acquired().map(|attempt| attempt.token).max();
                state.attempts[usize::from(k)].before = largest.unwrap_or(0);
            }
            state.attempts[usize::from(k)].phase = Phase::Acquired;
        }
    }

    fn write_out(&self, state: &mut State<N, K>, n: usize) {
        state.nodes[n].disk = state.nodes[n].node;
        self.answer_all(state, n);
    }

    fn crash(&self, state: &mut State<N, K>, n: usize, is_empty: bool, read: u8) -> Option<()> {
        fault(&mut state.faults, true)?;
        let back = self.variant.crash?.back;
        let server = &mut state.nodes[n];
        let step = server.node.step;
        let empty = Node { lock: None, fence: None, max: 0, floor: 0, step };
        let kept = if is_empty { empty } else { server.disk };
        if kept == server.node {
            return None;
        }
        (server.node, server.disk) = (kept, kept);
        for exchange in &mut server.with {
            (exchange.unanswered_grant, exchange.unanswered_raise) = (0, false);
            exchange.is_torn = false;
        }
        server.is_down = back != Back::AtOnce;
        if back == Back::ReadsThenWaits {
            self.read_others(state, n, read)?;
        }
        Some(())
    }

    fn come_back(&self, state: &mut State<N, K>, n: usize, read: u8) -> Option<()> {
        let back = self.variant.crash?.back;
        if back != Back::Reads {
            // The only timing assumption: any attempt that this node granted before crashing has
            // succeeded by now, or never will.
            for (attempt, exchange) in state.attempts.iter_mut().zip(state.nodes[n].with) {
                let is_open = matches!(attempt.phase, Phase::Asking | Phase::Raising);
                if is_open && exchange.grants().count() > 0 {
                    attempt.phase = Phase::Over;
                }
            }
        }
        if matches!(back, Back::Reads | Back::WaitsThenReads) {
            self.read_others(state, n, read)?;
        }
        let server = &mut state.nodes[n];
        server.is_down = false;
        server.disk = server.node;
        Some(())
    }

    fn read_others(&self, state: &mut State<N, K>, n: usize, read: u8) -> Option<()> {
        let max = |m: usize| (read >> m & 1 == 1).then_some(state.nodes[m].node.max);
        let others: Vec<Option<u64>> = (0..N).filter(|m| *m != n).map(max).collect();
        let floor = (self.variant.protocol.floor)(state.nodes[n].node.max, &others)?;
        (self.variant.protocol.admit)(&mut state.nodes[n].node, floor);
        Some(())
    }
}
