//! Checks and summarizes the observations of `quorumlock verify`. Times count from its start.

use std::{collections::BTreeMap, time::Duration};

use quorumlock::FencingToken;
use serde_json::json;

use crate::exit::End;

/// A longer outage at the end is inconclusive, because violations tend to appear during recovery.
const MAX_FINAL_OUTAGE: Duration = Duration::from_secs(1);

/// A probe that is pending for longer counts as an outage, because a hung server fails no call.
const MAX_PROBE_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Report {
    grants: u64,
    overlaps: u64,
    token_order_violations: u64,
    pub(super) lost_locks: u64,
    largest_tokens: BTreeMap<String, FencingToken>,
    /// The start of the current outage of each client that has one.
    failing_since: BTreeMap<usize, Duration>,
    /// When each client's next probe is due to start. Only `--all` sets this.
    next_probes: BTreeMap<usize, Duration>,
    longest_outage: Duration,
    latencies: Vec<Duration>,
}

impl Report {
    /// Records a grant that was still valid when it was observed, and describes any violation.
    pub(super) fn granted(
        &mut self,
        lock: &str,
        token: FencingToken,
        has_other_holder: bool,
    ) -> Option<String> {
        let previous = self.largest_tokens.get(lock).copied();
        let not_smaller = previous.filter(|previous| *previous >= token);
        self.largest_tokens.insert(lock.to_owned(), not_smaller.unwrap_or(token));
        self.grants = self.grants.saturating_add(1);
        self.overlaps = self.overlaps.saturating_add(has_other_holder.into());
        self.token_order_violations =
            self.token_order_violations.saturating_add(not_smaller.is_some().into());
        if has_other_holder {
            return Some(format!("two clients hold {lock:?}"));
        }
        not_smaller
            .map(|previous| format!("{lock:?} was granted with token {token} after {previous}"))
    }

    /// Records an attempt on a lock that no other client uses.
    pub(super) fn probed(
        &mut self,
        client: usize,
        sent: Duration,
        now: Duration,
        is_granted: bool,
    ) {
        if is_granted {
            self.longest_outage = self.longest_outage(now);
            self.failing_since.remove(&client);
            self.latencies.push(now.saturating_sub(sent));
        } else {
            self.failing_since.entry(client).or_insert(sent);
        }
    }

    pub(super) fn expect_probe(&mut self, client: usize, at: Duration) {
        self.next_probes.insert(client, at);
    }

    pub(super) fn longest_outage(&self, now: Duration) -> Duration {
        self.longest_outage.max(self.current_outage(now).unwrap_or_default())
    }

    pub(super) fn current_outage(&self, now: Duration) -> Option<Duration> {
        let age = |since: &Duration| now.saturating_sub(*since);
        let overdue = self.next_probes.values().map(age).filter(|age| *age > MAX_PROBE_TIME);
        self.failing_since.values().map(age).chain(overdue).max()
    }

    pub(super) fn verdict(&self, now: Duration) -> (End, &'static str) {
        self.verdict_of(self.overlaps > 0 || self.token_order_violations > 0, self.grants > 0, now)
    }

    /// Combines the probes with the results of the checks.
    pub(super) fn verdict_of(
        &self,
        has_violation: bool,
        has_tested: bool,
        now: Duration,
    ) -> (End, &'static str) {
        if has_violation {
            (End::Exited(1), "failed")
        } else if !has_tested || self.current_outage(now) > Some(MAX_FINAL_OUTAGE) {
            (End::NoQuorum, "inconclusive")
        } else {
            (End::Exited(0), "passed")
        }
    }

    pub(super) fn progress(&self, now: Duration) -> String {
        let Self { grants, overlaps, lost_locks, .. } = self;
        let state = if self.failing_since.is_empty() { "available" } else { "UNAVAILABLE" };
        format!(
            "{}s: {state}; grants {grants}, overlaps {overlaps}, lost locks {lost_locks}",
            now.as_secs()
        )
    }

    /// Returns the remark that follows the result.
    pub(super) fn final_outage(&self, now: Duration) -> String {
        self.current_outage(now).map_or(String::new(), |time| {
            format!(" (locks were still unavailable at the end, for {time:.1?})")
        })
    }

    pub(super) fn render(&mut self, now: Duration, as_json: bool) -> String {
        self.latencies.sort_unstable();
        let [p50, p90, p99, max] = [50, 90, 99, 100].map(|percent: usize| {
            let rank = self.latencies.len().saturating_mul(percent).div_ceil(100);
            self.latencies.get(rank.saturating_sub(1)).copied()
        });
        let Self { grants, overlaps, token_order_violations, lost_locks, .. } = *self;
        let (result, outage) = (self.verdict(now).1, self.longest_outage(now));
        if as_json {
            let report = json!({
                "result": result,
                "duration_ms": ms(now),
                "grants": grants,
                "overlaps": overlaps,
                "token_order_violations": token_order_violations,
                "lost_locks": lost_locks,
                "longest_outage_ms": ms(outage),
                "unavailable_at_end_ms": self.current_outage(now).map(ms),
                "latency_ms": { "p50": p50.map(ms), "p90": p90.map(ms), "p99": p99.map(ms), "max": max.map(ms) },
            });
            return format!("{report:#}\n");
        }
        let [p50, p90, p99, max] = [p50, p90, p99, max]
            .map(|time| time.map_or("-".to_owned(), |time| format!("{time:.1?}")));
        let unavailable = self.final_outage(now);
        let outage = outage.as_secs_f64();
        format!(
            "result:               {result}{unavailable}\n\
             grants:               {grants} in {now:.0?}\n\
             overlaps:             {overlaps}\n\
             tokens out of order:  {token_order_violations}\n\
             lost locks:           {lost_locks}\n\
             longest outage:       {outage:.1}s\n\
             uncontended latency:  p50 {p50}, p90 {p90}, p99 {p99}, max {max}\n"
        )
    }
}

pub(super) fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_must_increase_per_lock() {
        let mut report = Report::default();
        assert_eq!(report.verdict(Duration::ZERO).0, End::NoQuorum);
        let grants: [(&str, u64); 6] = [("a", 5), ("b", 1), ("a", 5), ("a", 3), ("a", 4), ("a", 6)];
        let violations = grants
            .map(|(lock, token)| report.granted(lock, FencingToken::new(token), false).is_some());
        assert_eq!(violations, [false, false, true, true, true, false]);
        assert_eq!(report.verdict(Duration::ZERO).0, End::Exited(1));
    }

    #[test]
    fn unfinished_outage_is_inconclusive() {
        let ms: fn(u64) -> Duration = Duration::from_millis;
        let mut report = Report::default();
        report.granted("a", FencingToken::new(1), false);
        report.probed(0, ms(0), ms(1), false);
        assert_eq!(report.verdict(ms(1000)).1, "passed");
        assert_eq!(report.verdict(ms(1001)), (End::NoQuorum, "inconclusive"));
        assert!(report.render(ms(500), false).contains("still unavailable"));
        assert!(report.render(ms(500), true).contains(r#""unavailable_at_end_ms": 500.0"#));
        report.probed(0, ms(2000), ms(2001), true);
        assert_eq!(report.verdict(ms(4000)).1, "passed");
    }

    #[test]
    fn probe_that_hangs_is_an_outage() {
        let ms = Duration::from_millis;
        let mut report = Report::default();
        report.granted("a", FencingToken::new(1), false);
        report.expect_probe(0, ms(1000));
        assert_eq!(report.verdict(ms(3000)).1, "passed");
        assert_eq!(report.verdict(ms(3001)).1, "inconclusive");
        report.probed(0, ms(1000), ms(5000), true);
        report.expect_probe(0, ms(6000));
        assert_eq!(report.verdict(ms(6000)).1, "passed");
        assert_eq!(report.longest_outage(ms(6000)), ms(4000));
    }

    #[test]
    fn outage_lasts_until_the_same_client_succeeds() {
        let ms: fn(u64) -> Duration = Duration::from_millis;
        let mut report = Report::default();
        report.probed(0, ms(10), ms(11), false);
        report.probed(1, ms(20), ms(22), true);
        report.probed(0, ms(30), ms(31), false);
        assert_eq!(report.longest_outage(ms(35)), ms(25));
        report.probed(0, ms(40), ms(44), true);
        let json: serde_json::Value = report.render(ms(900), true).parse().unwrap();
        let fields = ["/longest_outage_ms", "/latency_ms/p50", "/latency_ms/p99"];
        assert_eq!(fields.map(|field| json.pointer(field)?.as_f64()), [34.0, 2.0, 4.0].map(Some));
    }
}
