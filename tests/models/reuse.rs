//! Explores all schedules of two clients that reuse confirmations, across two failovers.
//!
//! The core supplies the validity, the TTL of a key, the length of a quarantine, and each decision to
//! reuse a round. The model assumes what discovery provides: a round succeeds only if it starts before
//! the master's successor is adopted. A deposed master keeps replying, and replication is optional.
//!
//! Requests take no time. A delay would shorten a validity, lengthen a key's life, or age a round.
//! All times count from the present, so the search is finite without a bound on its depth.
#![allow(clippy::indexing_slicing, clippy::arithmetic_side_effects, reason = "a small model")]

use std::collections::HashSet;

use super::*;
use crate::{
    backend::redis::safety::admission::Fleet,
    types::{millis, validity::valid_for},
};

const TICK_MS: u64 = 50;
const TTL: Duration = Duration::from_millis(100);
/// A round that reaches this age keeps it.
const MAX_AGE_MS: u64 = 250;
const MASTERS: usize = 3;

/// A rule that a search leaves out.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Flaw {
    WindowNeverEnds,
    WindowStartsAtTheEndOfTheRound,
    /// A round counts although the other masters report a successor, or were not queried.
    MasterConfirmsItself,
    KeysLackTheMargin,
    QuarantineLacksTheMargin,
    MarkerWriteKeepsTheRound,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Master {
    owner: Option<usize>,
    key_left_ms: u64,
    quarantine_left_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Round {
    age_ms: u64,
    precedes_verdict: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    master: usize,
    is_admitted: bool,
    round: Option<Round>,
    validity_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The latest master that any client has adopted.
    current: usize,
    masters: [Master; MASTERS],
    clients: [Client; 2],
}

struct Model {
    flaw: Option<Flaw>,
    operation: Operation,
    key_ms: u64,
    quarantine_ms: u64,
    validity_ms: u64,
}

impl Model {
    fn new(flaw: Option<Flaw>) -> Self {
        let params = LockParams { ttl: TTL, ..params(1) };
        let request = unfenced(1).request_vote(0, IfHeld::Refuse, &params, at(0)).unwrap();
        let gate = if flaw == Some(Flaw::KeysLackTheMargin) { gate } else { sharded_gate };
        let cleared = gate(Some(admitted("a"))).clear(request, RUN_ID, &mut Waiters::new(), &());
        let operation = cleared.unwrap().operation;

        let mut fleet = Fleet { drift: params.drift, ..Fleet::of_shard(0, 1) };
        if flaw == Some(Flaw::QuarantineLacksTheMargin) {
            fleet.shard = None;
        }
        Self {
            flaw,
            key_ms: operation.ttl_ms().unwrap(),
            operation,
            quarantine_ms: millis(fleet.with_drift(TTL)),
            validity_ms: millis(valid_for(TTL, params.drift)),
        }
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    /// Returns a reachable state with two holders, if there is one.
    fn find_two_holders(&self) -> Option<State> {
        let mut seen = HashSet::from([State::default()]);
        let mut open = vec![State::default()];
        while let Some(state) = open.pop() {
            if state.clients.iter().all(|client| client.validity_ms > 0) {
                return Some(state);
            }
            open.extend(self.successors(state).filter(|next| seen.insert(*next)));
        }
        None
    }

    fn successors(&self, state: State) -> impl Iterator<Item = State> {
        let mut next =
            vec![Some(self.tick(state)), self.fail_over(state, true), self.fail_over(state, false)];
        for client in 0..2 {
            next.extend([
                Some(reconnect(state, client)),
                Some(release(state, client)),
                Some(self.run_round(state, client)),
                self.admit(state, client),
                self.acquire_or_renew(state, client),
            ]);
        }
        next.into_iter().flatten().map(without_unreachable_masters)
    }

    fn tick(&self, mut state: State) -> State {
        for master in &mut state.masters {
            master.quarantine_left_ms = master.quarantine_left_ms.saturating_sub(TICK_MS);
            master.key_left_ms = master.key_left_ms.saturating_sub(TICK_MS);
            if master.key_left_ms == 0 {
                master.owner = None;
            }
        }
        for client in &mut state.clients {
            client.validity_ms = client.validity_ms.saturating_sub(TICK_MS);
            if let (Some(round), false) = (&mut client.round, self.has(Flaw::WindowNeverEnds)) {
                round.age_ms = (round.age_ms + TICK_MS).min(MAX_AGE_MS);
            }
        }
        state
    }

    /// The quarantine starts as early as it can: at the adoption.
    fn fail_over(&self, mut state: State, is_replicated: bool) -> Option<State> {
        let data = if is_replicated { state.masters[state.current] } else { Master::default() };
        state.current += 1;
        *state.masters.get_mut(state.current)? =
            Master { quarantine_left_ms: self.quarantine_ms, ..data };
        Some(state)
    }

    fn run_round(&self, mut state: State, index: usize) -> State {
        let client = &mut state.clients[index];
        let succeeds = client.master == state.current || self.has(Flaw::MasterConfirmsItself);
        client.round = succeeds.then_some(Round { age_ms: 0, precedes_verdict: false });
        state
    }

    /// Writes the admitted marker, which a deposed master accepts too.
    fn admit(&self, mut state: State, index: usize) -> Option<State> {
        let client = &mut state.clients[index];
        client.is_admitted = true;
        if let Some(round) = &mut client.round {
            round.precedes_verdict = !self.has(Flaw::MarkerWriteKeepsTheRound);
        }
        (state.masters[client.master].quarantine_left_ms == 0).then_some(state)
    }

    /// A valid holder may also reclaim a missing key during a quarantine.
    fn acquire_or_renew(&self, mut state: State, index: usize) -> Option<State> {
        let client = &mut state.clients[index];
        let master = &mut state.masters[client.master];
        let is_holder = client.validity_ms > 0;
        let is_accepted = match master.owner {
            Some(owner) => is_holder && owner == index,
            None if is_holder => master.quarantine_left_ms > 0,
            None => client.is_admitted,
        };
        if !is_accepted {
            return None;
        }

        master.owner = Some(index);
        master.key_left_ms = self.key_ms;
        if client.round.is_some_and(|round| self.covers(round)) {
            client.validity_ms = self.validity_ms;
        }
        Some(state)
    }

    fn covers(&self, Round { mut age_ms, precedes_verdict }: Round) -> bool {
        if self.has(Flaw::WindowStartsAtTheEndOfTheRound) {
            let slow_round_ms = 100;
            age_ms = age_ms.saturating_sub(slow_round_ms);
        }
        let now = at(10);
        let started = now.before(Duration::from_millis(age_ms));
        let verdict_at = if precedes_verdict { started } else { at(0) };
        Reuse::new(verdict_at, ClockDrift::default()).covers(&self.operation, started, now)
    }
}

fn reconnect(mut state: State, index: usize) -> State {
    let validity_ms = state.clients[index].validity_ms;
    state.clients[index] = Client { master: state.current, validity_ms, ..Client::default() };
    state
}

fn release(mut state: State, index: usize) -> State {
    state.clients[index].validity_ms = 0;
    let master = &mut state.masters[state.clients[index].master];
    if master.owner == Some(index) {
        *master = Master { owner: None, key_left_ms: 0, ..*master };
    }
    state
}

/// No client returns to a deposed master, so its data would only multiply the states.
fn without_unreachable_masters(mut state: State) -> State {
    for index in 0..state.current {
        if state.clients.iter().all(|client| client.master != index) {
            state.masters[index] = Master::default();
        }
    }
    state
}

#[test]
#[ignore = "slow"]
fn reused_rounds_never_give_two_holders() {
    assert_eq!(Model::new(None).find_two_holders(), None);
}

#[test]
#[ignore = "slow"]
fn each_rule_of_reuse_is_needed() {
    for flaw in [
        Flaw::WindowNeverEnds,
        Flaw::WindowStartsAtTheEndOfTheRound,
        Flaw::MasterConfirmsItself,
        Flaw::KeysLackTheMargin,
        Flaw::QuarantineLacksTheMargin,
        Flaw::MarkerWriteKeepsTheRound,
    ] {
        assert!(Model::new(Some(flaw)).find_two_holders().is_some(), "{flaw:?}");
    }
}
