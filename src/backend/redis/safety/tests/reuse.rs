//! Which replies may rely on an earlier confirmation, and the margin that covers them.

use super::*;

const MS: fn(u64) -> Duration = Duration::from_millis;

fn extension() -> Operation {
    Operation::Extend { key: Key::new("k"), owner: OWNER, ttl_ms: 10_000 }
}

fn resumption() -> Request {
    unfenced(1).request_resumption(0, 0, &params(10), at(0)).unwrap()
}

#[test]
fn round_is_reused_for_100_ms_and_only_on_a_shard() {
    let may_reuse = |gate: &Gate, age| gate.may_reuse(&extension(), || Some((at(2), MS(age))));
    let mut sharded = sharded_gate(None);
    assert_eq!([100, 101].map(|age| may_reuse(&sharded, age)), [true, false]);
    assert!(!sharded.may_reuse(&extension(), || None));
    assert!(!may_reuse(&gate(None), 0));

    sharded.close();
    assert!(!may_reuse(&sharded, 0));
}

#[test]
fn tickets_and_records_never_reuse_a_round() {
    let key = Key::new("k");
    for operation in [
        resumption().operation,
        Operation::Detach { key: key.clone(), owner: OWNER, ticket: OWNER, keep_ms: 1 },
        Operation::Remember { key, text: String::new(), ttl_ms: 1 },
    ] {
        assert!(
            !sharded_gate(None).may_reuse(&operation, || Some((at(2), MS(0)))),
            "{operation:?}"
        );
    }
}

#[test]
fn large_drift_allowance_shortens_the_window() {
    let reuse = Reuse::new(at(0), ClockDrift::new(0, MS(50)));
    let covers = |age| reuse.covers(&extension(), at(1), at(1).plus(MS(age)));
    assert_eq!([60, 61].map(covers), [true, false]);
}

#[test]
fn every_key_of_a_shard_lasts_110_ms_longer() {
    let vote = unfenced(1).request_vote(0, IfHeld::Queue, &params(10), at(0)).unwrap();
    let extend = || Request::unchecked(extension(), at(10));
    let gate = sharded_gate(Some(admitted("a")));
    for request in [vote, extend(), resumption()] {
        let cleared = gate.clear(request, RUN_ID, &mut Waiters::new(), &()).unwrap();
        assert_eq!(cleared.operation.ttl_ms(), Some(10_110), "{cleared:?}");
    }

    let waiting = MarkerId::waiting(&marker("w"), &FleetKeys::with_prefix(""));
    let reclaim = sharded_gate(Some(waiting.clone())).reclaim(&extend(), &waiting, at(2)).unwrap();
    assert_eq!(reclaim.operation.ttl_ms(), Some(10_110));
}
