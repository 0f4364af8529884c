//! Decides the result of a test.

use std::time::Duration;

use quorumlock::conformance::chaos::Finding;

use super::{
    losses,
    observations::{MIN_OUTAGE, Observations},
};
use crate::exit::End;

pub(super) struct Verdict {
    /// The earliest comes first.
    pub(super) violations: Vec<Finding>,
    /// The reasons why the test proves nothing even without a violation.
    pub(super) doubts: Vec<String>,
}

impl Verdict {
    pub(super) fn new(seen: &Observations, ttl: Duration, end: Duration) -> Self {
        let mut doubts = Vec::new();
        if seen.grants == 0 {
            doubts.push("no lock was granted".to_owned());
        }
        if seen.suspects_two_masters {
            let why =
                "new clients reached a promoted server while the old master still granted locks";
            doubts.push(format!("{why}; stop the old master before the promotion"));
        }
        doubts.extend(final_outage(seen, end));

        let faults = seen.nodes.faults(end);
        let losses = losses::unexplained(&seen.losses, &faults, seen.interruptions(end), ttl);
        doubts.extend(unexplained("lost locks", &losses));
        Self { violations: seen.violations.clone(), doubts }
    }

    /// Returns the exit status and the name of the result.
    pub(super) fn result(&self) -> (End, &'static str) {
        if !self.violations.is_empty() {
            (End::Exited(1), "failed")
        } else if !self.doubts.is_empty() {
            (End::NoQuorum, "inconclusive")
        } else {
            (End::Exited(0), "passed")
        }
    }
}

/// Violations tend to appear during recovery, so the test must outlast each outage.
fn final_outage(seen: &Observations, end: Duration) -> Option<String> {
    let outages = [
        ("connected clients", seen.probes.current_outage(end)),
        ("new clients", seen.new_client_outage.clone()),
    ];
    for (clients, outage) in outages {
        let Some(outage) = outage else { continue };
        let length = end.saturating_sub(outage.since);
        if length > MIN_OUTAGE {
            let cause = seen.cause_of(&outage, end);
            return Some(format!(
                "locks were still unavailable to {clients} at the end, for {length:.1?}: {cause}"
            ));
        }
    }
    None
}

/// Describes the incidents of one kind that no fault explains, if there are any.
pub(super) fn unexplained(kind: &str, times: &[Duration]) -> Option<String> {
    let first = times.iter().min()?.as_secs_f64();
    Some(format!(
        "{kind} that no observed fault explains: {}, the first at {first:.1}s; \
         check whether the servers evict data, or another program deletes it",
        times.len()
    ))
}

#[cfg(test)]
mod tests {
    use quorumlock::FencingToken;

    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn result(seen: &Observations, end: u64) -> &'static str {
        Verdict::new(seen, MS(10_000), MS(end)).result().1
    }

    fn one_grant() -> Observations {
        Observations { grants: 1, node_count: 1, ..Observations::default() }
    }

    #[test]
    fn test_without_grants_is_inconclusive() {
        assert_eq!(result(&Observations::default(), 0), "inconclusive");
    }

    #[test]
    fn unfinished_outage_is_inconclusive() {
        let mut seen = one_grant();
        seen.probes.record(0, MS(0)..MS(1), Some("refused".into()), MS(200));
        assert_eq!(result(&seen, 1000), "passed");
        assert_eq!(result(&seen, 1001), "inconclusive");

        seen.probes.record(0, MS(2000)..MS(2001), None, MS(200));
        assert_eq!(result(&seen, 4000), "passed");
    }

    #[test]
    fn unfinished_outage_of_new_clients_is_inconclusive() {
        let mut seen = one_grant();
        seen.new_client_failed("full", false, MS(0));
        assert_eq!(result(&seen, 1000), "passed");
        assert_eq!(result(&seen, 1001), "inconclusive");
    }

    #[test]
    fn quarantine_of_only_the_new_clients_is_inconclusive_even_after_its_end() {
        let mut seen = one_grant();
        seen.new_client_failed("", true, MS(0));
        seen.probes.record(0, MS(1500)..MS(1501), None, MS(200));
        seen.new_client_failed("", true, MS(1600));
        seen.new_client_outage = None;
        assert_eq!(result(&seen, 2000), "inconclusive");
    }

    #[test]
    fn loss_needs_an_explanation_and_a_violation_has_none() {
        let mut seen = one_grant();
        seen.losses.push(MS(20_000));
        assert_eq!(result(&seen, 30_000), "inconclusive");

        seen.stalls.push(MS(10_000)..MS(20_000));
        assert_eq!(result(&seen, 30_000), "passed");

        seen.granted("a", FencingToken::new(1), true, MS(20_000));
        assert_eq!(result(&seen, 30_000), "failed");
    }
}
