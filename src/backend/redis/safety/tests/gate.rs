use super::*;

fn waiting(id: &str) -> MarkerId {
    MarkerId::waiting(&marker(id), &FleetKeys::with_prefix(""))
}

fn acquire(ttl_ms: u64) -> Operation {
    Operation::Acquire {
        key: Key::new("k"),
        owner: OWNER,
        ttl_ms,
        idle_ms: 0,
        number: 0,
        polling: None,
    }
}

fn extend(ttl_ms: u64) -> Operation {
    Operation::Extend { key: Key::new("k"), owner: OWNER, ttl_ms }
}

fn clear(gate: &Gate, operation: Operation, run_id: &str) -> Option<Cleared> {
    gate.clear(Request::unchecked(operation, at(2)), run_id, &mut Waiters::new(), &())
}

#[test]
fn only_an_admitted_marker_allows_votes_and_hand_offs() {
    let token = FencingToken::new(1);
    let refill =
        Operation::Refill { key: Key::new("k"), owner: OWNER, ttl_ms: 1, idle_ms: 0, token };
    for (marker_id, may_vote) in
        [(Some(admitted("a")), true), (Some(waiting("a")), false), (None, false)]
    {
        let gate = gate(marker_id.clone());
        assert_eq!(clear(&gate, acquire(1), RUN_ID).is_some(), may_vote, "{marker_id:?}");
        assert_eq!(clear(&gate, refill.clone(), RUN_ID).is_some(), may_vote, "{marker_id:?}");
        assert_eq!(gate.admitted_id(RUN_ID).is_some(), may_vote, "{marker_id:?}");
        assert_eq!(clear(&gate, extend(1), RUN_ID).unwrap().marker_id(), marker_id.as_ref());
    }
}

#[test]
fn no_request_has_a_longer_ttl_than_the_marker() {
    let mut gate = gate(Some(admitted("a")));
    for operation in [acquire, extend] {
        assert!(clear(&gate, operation(10_000), RUN_ID).is_some());
        assert!(clear(&gate, operation(10_001), RUN_ID).is_none());
    }
    gate.close();
    assert!(clear(&gate, extend(1), RUN_ID).is_none());
}

#[test]
fn admission_covers_one_server_process() {
    let gate = gate(Some(admitted("a")));
    assert!(clear(&gate, acquire(1), "restarted").is_none());
    assert!(gate.admitted_id("restarted").is_none());
}

#[test]
fn operation_is_only_batched_under_its_own_marker_id() {
    let current = AdmittedId::named("a");
    let may_join = |marker_id| Cleared::unchecked(acquire(1), Some(marker_id)).may_join(&current);
    assert!(may_join(admitted("a")));
    assert!(!may_join(admitted("b")) && !may_join(waiting("a")));
}

#[test]
fn only_an_unexpired_vote_is_reclaimed_once_per_quarantine() {
    let allows = |gate: &Gate, sent_with, now| {
        gate.reclaim(&Request::unchecked(extend(1), at(2)), &sent_with, at(now)).is_some()
    };
    let mut gate = gate(Some(waiting("first")));
    assert!(allows(&gate, waiting("first"), 1));
    assert!(!allows(&gate, waiting("first"), 2));
    gate.confirm(OWNER);
    assert!(!allows(&gate, waiting("first"), 1));

    gate.update(Some(permission(Some(waiting("second")))));
    assert!(allows(&gate, waiting("second"), 1) && !allows(&gate, waiting("first"), 1));
    gate.update(Some(permission(Some(admitted("second")))));
    assert!(!allows(&gate, admitted("second"), 1));
}

#[test]
fn request_is_only_sent_to_its_own_node() {
    let gate = gate(Some(admitted("a")));
    let is_cleared = |node| {
        let request = unfenced(3).request_vote(node, IfHeld::Refuse, &params(10), at(1)).unwrap();
        gate.clear(request, RUN_ID, &mut Waiters::new(), &()).is_some()
    };
    assert_eq!([0, 1].map(is_cleared), [true, false]);
}

#[test]
fn only_a_lease_requests_an_operation_on_its_lock() {
    let release = Operation::Release { key: Key::new("k"), owner: OWNER };
    for operation in [acquire(1), extend(1), release] {
        assert!(Request::unrecorded(0, operation).is_none());
    }
    assert!(Request::unrecorded(0, Operation::Exists { keys: [Key::new("k")].into() }).is_some());
}
