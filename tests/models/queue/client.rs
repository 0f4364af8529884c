//! A waiter of the safety model: the production [`LeaseState`], `Gate` and [`Waiters`] for one node.
//!
//! The search reaches the same few thousand states of a waiter in many combinations. [`Waiter`]
//! therefore numbers them, and [`Rules`] runs each transition once.

use std::{collections::HashMap, time::Duration};

use super::super::{OWNER, RUN_ID, admitted, at, gate, params, unfenced};
use crate::{
    backend::redis::{
        protocol::HandedOver,
        safety::{IfHeld, LeaseState, Reply, Waiters, request::Stamp},
    },
    types::{Answer, NodeFailure},
};

/// Seconds on the clock that the node and all clients share.
pub(super) type Time = u8;
pub(super) const TTL: Time = 2;

/// The node's direct reply to a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Response {
    Granted,
    Queued,
    NotAdmitted,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Event {
    /// The client tries to send a new request.
    Request {
        now: Time,
    },
    /// The driver receives the reply to a request.
    Response {
        number: u8,
        response: Response,
    },
    /// The driver receives a hand-off notification.
    HandOff {
        number: u8,
        waited: Time,
        now: Time,
    },
    /// The client reads the oldest reply that the driver has delivered.
    Read,
    /// The client tries to become the holder.
    Hold {
        now: Time,
    },
    ConnectionLost,
    OldConnectionKilled,
}

#[derive(Clone, Debug)]
struct State {
    lease: LeaseState,
    waiters: Waiters<()>,
    /// The stamp of each request, by its sequence number minus one.
    stamps: Vec<Stamp>,
    /// The sequence number of the latest request that the gate has cleared.
    last_sent: u8,
    inbox: Vec<Reply>,
}

impl State {
    fn apply(&mut self, event: Event) {
        let params = params(TTL.into());
        match event {
            Event::Request { now } => {
                let request = self.lease.request_vote(0, IfHeld::Queue, &params, at(now.into()));
                let Some(request) = request else { return };
                self.stamps.push(request.stamp);
                if gate(Some(admitted("a")))
                    .clear(request, RUN_ID, &mut self.waiters, &())
                    .is_some()
                {
                    self.last_sent = self.stamps.len().try_into().unwrap();
                }
            }
            Event::Response { number, response } => {
                let outcome = match response {
                    Response::Granted => Ok(Answer::Done),
                    Response::Queued => Ok(Answer::Queued { remaining: None }),
                    Response::NotAdmitted => Err(NodeFailure::NotAdmitted { why: String::new() }),
                };
                let reply = self.stamps[usize::from(number) - 1].reply(outcome);
                self.waiters.replied(&reply);
                // Only a grant can make the client count a vote.
                if response == Response::Granted {
                    self.inbox.push(reply);
                }
            }
            Event::HandOff { number, waited, now } => {
                let waited = Duration::from_secs(waited.into());
                let lock = HandedOver { owner: OWNER, number: number.into(), waited, token: None };
                let hand_off = self.waiters.handed_over(lock, at(now.into()), params.drift);
                self.inbox.extend(hand_off.map(|((), reply)| reply));
            }
            Event::Read => {
                if !self.inbox.is_empty() {
                    self.lease.record_vote(&self.inbox.remove(0).confirmed(Ok(())));
                }
            }
            Event::Hold { now } => {
                let mut lease = self.lease.clone();
                lease.stop_voting();
                if lease.grant(&params, at(now.into())).is_some() {
                    self.lease = lease;
                }
            }
            Event::ConnectionLost => drop(self.waiters.connection_lost()),
            Event::OldConnectionKilled => self.waiters.lost_connections_ended(),
        }
    }
}

/// The number of a waiter's state. The default is a waiter that has sent nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Waiter(usize);

pub(super) struct Rules {
    states: Vec<State>,
    /// The production types are neither hashable nor comparable, so their `Debug` text identifies them.
    by_text: HashMap<String, Waiter>,
    transitions: HashMap<(Waiter, Event), Waiter>,
}

impl Rules {
    pub(super) fn new() -> Self {
        let mut rules =
            Self { states: Vec::new(), by_text: HashMap::new(), transitions: HashMap::new() };
        rules.number(State {
            lease: unfenced(1),
            waiters: Waiters::new(),
            stamps: Vec::new(),
            last_sent: 0,
            inbox: Vec::new(),
        });
        rules
    }

    fn number(&mut self, state: State) -> Waiter {
        *self.by_text.entry(format!("{state:?}")).or_insert_with(|| {
            self.states.push(state);
            Waiter(self.states.len() - 1)
        })
    }

    pub(super) fn after(&mut self, waiter: Waiter, event: Event) -> Waiter {
        if let Some(next) = self.transitions.get(&(waiter, event)) {
            return *next;
        }
        let mut state = self.states[waiter.0].clone();
        state.apply(event);
        let next = self.number(state);
        self.transitions.insert((waiter, event), next);
        next
    }

    /// Whether the waiter counts the node's vote, or holds the lock because of it.
    pub(super) fn relies_on_vote(&self, waiter: Waiter, now: Time) -> bool {
        let lease = &self.states[waiter.0].lease;
        at(now.into()) < lease.votes().until(0) || lease.is_valid(at(now.into()))
    }

    pub(super) fn requests(&self, waiter: Waiter) -> usize {
        self.states[waiter.0].stamps.len()
    }

    pub(super) fn last_sent(&self, waiter: Waiter) -> u8 {
        self.states[waiter.0].last_sent
    }
}
