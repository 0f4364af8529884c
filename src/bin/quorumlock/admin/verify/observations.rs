//! What the clients of `quorumlock verify` have observed. Times count from the start of the test.

use std::{collections::BTreeMap, fmt, ops::Range, time::Duration};

use quorumlock::{
    FencingToken, NodeState, NodeStatus,
    conformance::chaos::{Finding, Rule, micros},
};

use super::{
    losses,
    nodes::{Nodes, State},
    probes::{Outage, Probes},
};

/// A shorter failure can be a single timeout.
pub(super) const MIN_OUTAGE: Duration = Duration::from_secs(1);

const BRIEF_STALL: Duration = Duration::from_millis(250);

/// One fault can cause violations for the rest of the test. Further ones are only counted.
const MAX_VIOLATIONS: usize = 100;

/// A change that the operator should know about.
pub(super) struct Event {
    pub(super) at: Duration,
    /// The node's name and its new state, unless the event concerns the new clients.
    pub(super) node: Option<(String, State)>,
    pub(super) description: String,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}s: {}", self.at.as_secs_f64(), self.description)
    }
}

#[derive(Default)]
pub(super) struct Observations {
    pub(super) node_count: usize,
    /// Whether each node has locks of its own, so that no other makes up for its failure.
    pub(super) is_sharded: bool,
    /// The name of each node, in configuration order.
    pub(super) node_names: Vec<String>,
    pub(super) is_redis: bool,
    pub(super) grants: u64,
    pub(super) overlaps: u64,
    pub(super) token_order_violations: u64,
    pub(super) violations: Vec<Finding>,
    pub(super) largest_tokens: BTreeMap<String, FencingToken>,
    /// When holders detected that they had lost a lock.
    pub(super) losses: Vec<Duration>,
    pub(super) events: Vec<Event>,
    pub(super) nodes: Nodes,
    /// The probes of the clients that stay connected.
    pub(super) probes: Probes,
    /// Lasts from the first error of a new client until a new client acquires a lock.
    pub(super) new_client_outage: Option<Outage>,
    /// Whether new clients have been quarantined while the connected ones acquired locks.
    pub(super) suspects_two_masters: bool,
    /// The periods in which this process did not run, in ascending order.
    pub(super) stalls: Vec<Range<Duration>>,
    /// The first error that retries cannot fix.
    pub(super) permanent_error: Option<String>,
}

impl Observations {
    /// Records a grant that was still valid when it was observed, and checks it for token order and
    /// mutual exclusion. Returns a description only if this is the test's first violation of that
    /// rule.
    pub(super) fn granted(
        &mut self,
        lock: &str,
        token: FencingToken,
        has_other_holder: bool,
        now: Duration,
    ) -> Option<String> {
        self.grants = self.grants.saturating_add(1);

        let first_stale_token = self.check_token_order(lock, token, now);
        let first_overlap = if has_other_holder { self.record_overlap(lock, now) } else { None };
        first_overlap.or(first_stale_token)
    }

    /// Records a violation unless `token` exceeds the lock's earlier ones. Describes only the test's first one.
    fn check_token_order(
        &mut self,
        lock: &str,
        token: FencingToken,
        now: Duration,
    ) -> Option<String> {
        match self.largest_tokens.get(lock) {
            Some(largest) if *largest >= token => {
                let text = format!("{lock:?} was granted with token {token} after {largest}");
                self.violated(Rule::IncreasingTokens, lock, &text, now);
                self.token_order_violations = self.token_order_violations.saturating_add(1);
                (self.token_order_violations == 1).then_some(text)
            }
            _ => {
                self.largest_tokens.insert(lock.to_owned(), token);
                None
            }
        }
    }

    /// Records that two clients hold `lock`. Describes only the test's first overlap.
    fn record_overlap(&mut self, lock: &str, now: Duration) -> Option<String> {
        let text = format!("two clients hold {lock:?}");
        self.violated(Rule::Exclusion, lock, &text, now);
        self.overlaps = self.overlaps.saturating_add(1);
        (self.overlaps == 1).then_some(text)
    }

    fn violated(&mut self, rule: Rule, lock: &str, text: &str, now: Duration) {
        let recorded = self.violations.iter().filter(|violation| violation.rule == rule).count();
        if recorded < MAX_VIOLATIONS {
            self.violations.push(Finding {
                rule,
                text: text.to_owned(),
                excuse: None,
                from: micros(now),
                to: micros(now),
                lock: Some(lock.to_owned()),
                client: None,
            });
        }
    }

    /// Records a node's status, and returns an event if its state has changed.
    pub(super) fn node_reported(
        &mut self,
        index: usize,
        status: &NodeStatus,
        now: Duration,
    ) -> Option<&Event> {
        // Requests time out while this process is paused, even on a healthy node. Ignore `Unresponsive`
        // right after such a pause, which `self.stalls` records.
        let has_just_resumed = self.stalls.last().is_some_and(|stall| {
            losses::length(stall) > MIN_OUTAGE && now.saturating_sub(stall.end) < BRIEF_STALL
        });
        if has_just_resumed && status.state == NodeState::Unresponsive {
            return None;
        }

        // `record` returns `None` if the node's state is unchanged.
        let state = self.nodes.record(index, &status.state, now)?;

        // A state's text can end with advice for applications, after a semicolon. The event omits
        // it.
        let text = status.state.to_string();
        let summary = text.split("; ").next().unwrap_or_default();
        let mut description = format!("node {index} ({}): {summary}", status.node);
        if self.node_count > 1 && self.nodes.failing() == 0 {
            description += "; all nodes vote";
            if self.is_redis {
                description += ". Wait for the longest TTL plus three renewal intervals (20 s by \
                                default) before you restart the next node";
            }
        }
        let node = Some((status.node.to_string(), state));
        self.events.push(Event { at: now, node, description });
        self.events.last()
    }

    /// Records an error of a new client. Returns one event for each outage that only affects new
    /// clients, which is the first sign that they reach another server.
    pub(super) fn new_client_failed(
        &mut self,
        error: &str,
        is_quarantined: bool,
        now: Duration,
    ) -> Option<&Event> {
        let since = self.new_client_outage.as_ref().map_or(now, |outage| outage.since);
        let cause = if is_quarantined { "their server is quarantined" } else { error };
        let outage = Outage::new(since, cause);
        let description = format!("only new clients cannot acquire locks: {}", outage.cause);
        self.new_client_outage = Some(outage);

        let is_reported = self.events.last().is_some_and(|event| event.at >= since);
        let others_work = self.probes.last_success.saturating_sub(since) > MIN_OUTAGE;
        let failures_for_outage = if self.is_sharded { 1 } else { self.node_count };
        if is_reported || !others_work || self.nodes.failing() >= failures_for_outage {
            return None;
        }

        self.suspects_two_masters |= is_quarantined;
        self.events.push(Event { at: now, node: None, description });
        self.events.last()
    }

    /// Returns the outages of the connected clients, and the stalls of this process.
    pub(super) fn interruptions(&self, now: Duration) -> Vec<Range<Duration>> {
        // Renewals get through between brief stalls, however many there are.
        let stalls = self.stalls.iter().filter(|stall| losses::length(stall) > BRIEF_STALL);
        self.probes.outages(now).chain(stalls.cloned()).collect()
    }

    /// Describes why an outage lasts until now. A starved process misses timeouts on healthy servers.
    pub(super) fn cause_of(&self, outage: &Outage, now: Duration) -> String {
        let stalled = losses::time_within(&self.stalls, &(outage.since..now));
        if stalled.saturating_mul(4) <= now.saturating_sub(outage.since) {
            return outage.cause.clone();
        }
        format!("this process was paused or starved of CPU for {stalled:.1?}; {}", outage.cause)
    }

    pub(super) fn progress(&self, now: Duration) -> String {
        let counts = format!(
            "{} of {} nodes vote; grants {}, lost locks {}",
            self.node_count.saturating_sub(self.nodes.failing()),
            self.node_count,
            self.grants,
            self.losses.len()
        );
        let seconds = now.as_secs();
        let prefix = if self.violations.is_empty() { "" } else { "FAILED; locks are " };
        if let Some(outage) = self.probes.current_outage(now) {
            format!("{seconds}s: {prefix}UNAVAILABLE; {counts}; {}", self.cause_of(&outage, now))
        } else if let Some(Outage { cause, .. }) = &self.new_client_outage {
            format!("{seconds}s: {prefix}UNAVAILABLE to new clients; {counts}; {cause}")
        } else {
            format!("{seconds}s: {prefix}available; {counts}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn tokens_must_increase_per_lock() {
        let mut seen = Observations::default();
        let grants = [("a", 5), ("b", 1), ("a", 5), ("a", 3), ("a", 4), ("a", 6)];
        let counts = grants.map(|(lock, token)| {
            seen.granted(lock, FencingToken::new(token), false, S(0));
            seen.violations.len()
        });
        assert_eq!(counts, [0, 0, 1, 2, 3, 3]);
    }

    #[test]
    fn failure_of_new_clients_is_one_event_and_no_outage() {
        let mut seen = Observations { node_count: 1, ..Observations::default() };
        let events = [5, 6, 7, 8].map(|at| {
            seen.probes.record(0, S(at)..S(at), None, S(1));
            seen.new_client_failed("full", false, S(at)).is_some()
        });
        assert_eq!(events, [false, false, true, false]);
        assert_eq!(seen.probes.longest_outage(S(8)), S(0));
    }

    #[test]
    fn progress_names_the_cause_of_an_outage() {
        let mut seen = Observations::default();
        seen.probes.record(0, S(1)..S(2), Some("no reply".into()), S(1));
        assert!(seen.progress(S(3)).ends_with("lost locks 0; no reply"));

        seen.stalls.push(S(1)..S(2));
        assert!(seen.progress(S(3)).ends_with("starved of CPU for 1.0s; no reply"));
    }
}
