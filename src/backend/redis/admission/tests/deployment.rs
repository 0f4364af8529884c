//! The master of a deployment: another server may have been it in between.

use super::*;
use crate::backend::redis::protocol::Reign;

#[test]
fn a_master_that_was_replaced_meanwhile_may_have_forgotten() {
    let reign = |failover, replid2: &str| Some(Reign { failover, replid2: replid2.to_owned() });
    let mut case = Case::voting(1);
    case.change(0, MS(0), |info| info.reign = reign(3, "0a"));
    let counted = case.written(0, MS(0));
    assert_eq!(counted, Marker { reign: reign(3, "0a"), ..case.marker(0) }, "from now on");
    case.mark(0, MS(0), &counted);
    for same in ["0a", "00"] {
        case.change(0, MS(0), |info| info.reign = reign(3, same));
        assert_eq!(case.verdict(0, MS(0)), Verdict::Vote, "{same}");
    }
    for (failover, replid2) in [(4, "0a"), (3, "0b")] {
        case.change(0, MS(0), |info| info.reign = reign(failover, replid2));
        let waits = case.written(0, MS(0));
        assert_eq!((waits.state, waits.reign), (MarkState::Waiting, reign(failover, replid2)));
    }
}

#[test]
fn a_promoted_replica_without_a_marker_is_no_new_fleet() {
    for (failover, expected) in [(0, 0), (1, TTL_MS)] {
        let mut case = Case::fresh(1);
        let reign = Some(Reign { failover, replid2: "0".to_owned() });
        case.change(0, MS(0), |info| info.reign = reign);
        assert_eq!(case.written(0, MS(0)).max_ttl_ms, expected);
    }
}
