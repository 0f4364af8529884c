//! Explains a violation to the operator.

use quorumlock::conformance::chaos::{Finding, Rule};

use super::observations::Observations;

const SPLIT_BRAIN: &str = "a failover left the old master writable; stop it before the promotion";
const EMPTY_RESTART: &str =
    "all servers lost their data; remove new_fleet, and use the same max_ttl in every program";
const DATA_LOSS: &str =
    "the servers lost their data or were restored; see the failures on your backend's page";
const DELETION: &str = "a lock was deleted, evicted or rolled back; see `quorumlock doctor`";
const CLOCK_JUMP: &str = "a server's clock jumped; let NTP slew it instead";
const CLIENT_BUG: &str = "a bug in quorumlock; please report it with the output of --json";

/// Returns what happened, in the terms of the manual.
#[allow(clippy::wildcard_enum_match_arm, reason = "the texts of the other rules are readable")]
pub(super) fn describe(violation: &Finding) -> String {
    // The rest of the name is the same for all locks of a test.
    let lock = violation.lock.as_deref().and_then(|lock| lock.rsplit(':').next());
    let lock = lock.unwrap_or_default();
    match violation.rule {
        Rule::Exclusion if lock == "permits" => "a semaphore granted too many permits".to_owned(),
        Rule::Exclusion => format!("lock {lock:?} was granted while another client held it"),
        Rule::IncreasingTokens => format!("a fencing token of lock {lock:?} did not increase"),
        Rule::ReleaseResult => format!("a release of lock {lock:?} did not report a second holder"),
        Rule::TicketResumesOnce => format!("a ticket of lock {lock:?} resumed after it had ended"),
        Rule::WorkEndsWithGuard => format!("work under lock {lock:?} was not cancelled at its end"),
        _ => violation.text.clone(),
    }
}

/// Returns the causes that fit the observations, each with its remedy, and the likeliest first.
pub(super) fn likely_causes(rule: Rule, seen: &Observations) -> &'static [&'static str] {
    if matches!(rule, Rule::WorkEndsWithGuard | Rule::WorkIsNotSkipped | Rule::Readiness) {
        &[CLIENT_BUG]
    } else if seen.suspects_two_masters {
        &[SPLIT_BRAIN]
    } else if seen.events.is_empty() && !seen.losses.is_empty() {
        &[DELETION, CLOCK_JUMP, SPLIT_BRAIN]
    } else if seen.is_redis {
        &[SPLIT_BRAIN, EMPTY_RESTART, DELETION, CLOCK_JUMP]
    } else {
        &[SPLIT_BRAIN, DATA_LOSS, DELETION, CLOCK_JUMP]
    }
}
