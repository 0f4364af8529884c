//! Admission across Sentinel and Cluster failovers.

use super::*;
use crate::backend::redis::protocol::FailoverEpoch;

#[test]
fn reinstated_master_is_quarantined() {
    let failover_epoch =
        |failover, replid2: &str| Some(FailoverEpoch { failover, replid2: replid2.to_owned() });
    let mut case = Case::voting(1);
    case.change(0, MS(0), |info| info.failover_epoch = failover_epoch(3, "0a"));
    let counted = case.written(0, MS(0));
    assert_eq!(
        counted,
        Marker { failover_epoch: failover_epoch(3, "0a"), ..case.marker(0) },
        "baseline"
    );
    case.mark(0, MS(0), &counted);
    for same in ["0a", "00"] {
        case.change(0, MS(0), |info| info.failover_epoch = failover_epoch(3, same));
        assert_eq!(case.verdict(0, MS(0)), Verdict::Vote, "{same}");
    }
    for (failover, replid2) in [(4, "0a"), (3, "0b")] {
        case.change(0, MS(0), |info| info.failover_epoch = failover_epoch(failover, replid2));
        let waits = case.written(0, MS(0));
        assert_eq!(
            (waits.state, waits.failover_epoch),
            (MarkState::Waiting, failover_epoch(failover, replid2))
        );
    }
}
