use super::*;
use crate::{backend::redis::protocol::HandedOver, types::NodeFailure};

/// One waiter on one node.
struct Waiter {
    lease: LeaseState,
    waiters: Waiters<()>,
    stamps: Vec<Stamp>,
}

impl Waiter {
    /// Creates a waiter that has sent this many requests at 1 s.
    fn after_requests(count: u32) -> Self {
        let mut waiter = Self { lease: unfenced(1), waiters: Waiters::new(), stamps: Vec::new() };
        for _ in 0..count {
            assert!(waiter.request());
        }
        waiter
    }

    /// Returns whether the request may be sent.
    fn request(&mut self) -> bool {
        let request = self.lease.request_vote(0, IfHeld::Queue, &params(10), at(1)).unwrap();
        self.stamps.push(request.stamp);
        gate(Some(admitted("a"))).clear(request, RUN_ID, &mut self.waiters, &()).is_some()
    }

    /// Returns until when the vote counts after a hand-off that arrives at 5 s.
    fn hand_off(mut self, number: u32, waited_s: u64, drift: ClockDrift) -> Moment {
        let waited = Duration::from_secs(waited_s);
        let lock = HandedOver { owner: OWNER, number, waited, token: None };
        if let Some(((), reply)) = self.waiters.handed_over(lock, at(5), drift) {
            self.lease.record_vote(&reply.confirmed(Ok(())));
        }
        self.lease.votes().until(0)
    }
}

#[test]
fn handed_off_vote_counts_from_no_later_than_the_hand_off() {
    let exact = params(10).drift;
    let half = ClockDrift::new(500_000, Duration::ZERO);
    let until =
        |number, waited_s, drift| Waiter::after_requests(2).hand_off(number, waited_s, drift);
    assert_eq!(until(2, 2, exact), at(13));
    assert_eq!(until(2, 2, half), at(12), "the node's clock may be fast");
    assert_eq!(until(2, 60, exact), at(15), "the node's clock may have jumped");
    assert_eq!(until(1, 2, exact), at(0), "the second request has offered that vote");
}

#[test]
fn owner_gets_no_vote_while_a_lost_request_could_offer_it() {
    let queued = Ok(Answer::Queued { remaining: None });
    let timeout = Err(NodeFailure::Timeout { after: Duration::ZERO });
    for (requests, reply, is_in_doubt) in [
        (1, None, false),
        (2, None, true),
        (2, Some((2, timeout)), true),
        (2, Some((1, queued.clone())), true),
        (2, Some((2, queued)), false),
    ] {
        let mut waiter = Waiter::after_requests(requests);
        if let Some((number, outcome)) = &reply {
            waiter.waiters.replied(&waiter.stamps[number - 1].reply(outcome.clone()));
        }
        waiter.waiters.connection_lost();
        assert_eq!(waiter.request(), !is_in_doubt, "{requests}, {reply:?}");

        let token = FencingToken::new(0);
        let refill =
            Operation::Refill { key: Key::new("k"), owner: OWNER, ttl_ms: 1, idle_ms: 0, token };
        assert_eq!(waiter.waiters.is_in_doubt(&refill), is_in_doubt);
        waiter.waiters.lost_connections_ended();
        assert!(waiter.request());
    }
}
