//! Measures outages and latency from attempts on locks that no other client uses.

use std::{collections::BTreeMap, ops::Range, time::Duration};

/// A probe that is pending for longer counts as an outage, because a hung server fails no call.
const MAX_PROBE_TIME: Duration = Duration::from_secs(2);

/// A client's inability to acquire a free lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Outage {
    pub(super) since: Duration,
    /// The latest error.
    pub(super) cause: String,
}

impl Outage {
    pub(super) fn new(since: Duration, cause: &str) -> Self {
        Self { since, cause: cause.to_owned() }
    }
}

#[derive(Default)]
pub(super) struct Probes {
    /// The current outage of each client that has one.
    failing: BTreeMap<usize, Outage>,
    /// When each client's next probe is due to start.
    due: BTreeMap<usize, Duration>,
    /// The outages that have ended. Those of different clients overlap.
    ended: Vec<Range<Duration>>,
    latencies: Vec<Duration>,
    /// When the latest successful probe began.
    pub(super) last_success: Duration,
}

impl Probes {
    /// Records a probe, after which the client pauses for `pause`.
    pub(super) fn record(
        &mut self,
        client: usize,
        call: Range<Duration>,
        error: Option<String>,
        pause: Duration,
    ) {
        let since = self.outage_of(client, call.end).map(|outage| outage.since);
        self.due.insert(client, call.end.saturating_add(pause));

        if let Some(error) = error {
            self.failing.insert(client, Outage::new(since.unwrap_or(call.start), &error));
        } else {
            self.failing.remove(&client);
            self.last_success = self.last_success.max(call.start);
            self.ended.extend(since.map(|since| since..call.end));
            self.latencies.push(call.end.saturating_sub(call.start));
        }
    }

    fn outage_of(&self, client: usize, now: Duration) -> Option<Outage> {
        if let Some(outage) = self.failing.get(&client) {
            return Some(outage.clone());
        }

        let since = *self.due.get(&client)?;
        let is_overdue = now.saturating_sub(since) > MAX_PROBE_TIME;
        is_overdue.then(|| Outage::new(since, "an acquisition has not returned"))
    }

    /// Returns the oldest outage that has not ended.
    pub(super) fn current_outage(&self, now: Duration) -> Option<Outage> {
        let outages = self.due.keys().filter_map(|client| self.outage_of(*client, now));
        outages.min_by_key(|outage| outage.since)
    }

    /// Returns all outages, including the current one.
    pub(super) fn outages(&self, now: Duration) -> impl Iterator<Item = Range<Duration>> {
        let current = self.current_outage(now).map(|outage| outage.since..now);
        self.ended.iter().cloned().chain(current)
    }

    pub(super) fn longest_outage(&self, now: Duration) -> Duration {
        let lengths = self.outages(now).map(|outage| outage.end.saturating_sub(outage.start));
        lengths.max().unwrap_or_default()
    }

    /// Returns the 50th, 90th and 99th percentiles, and the maximum.
    pub(super) fn latencies(&self) -> [Option<Duration>; 4] {
        let mut sorted = self.latencies.clone();
        sorted.sort_unstable();
        [50, 90, 99, 100].map(|percent| {
            let rank = sorted.len().saturating_mul(percent).div_ceil(100);
            sorted.get(rank.saturating_sub(1)).copied()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn probe_that_hangs_is_an_outage() {
        let mut probes = Probes::default();
        probes.record(0, MS(0)..MS(0), None, MS(1000));
        assert_eq!(probes.current_outage(MS(3000)), None);
        assert_eq!(probes.current_outage(MS(3001)).unwrap().since, MS(1000));

        probes.record(0, MS(1000)..MS(5000), None, MS(1000));
        assert_eq!(probes.current_outage(MS(6000)), None);
        assert_eq!(probes.longest_outage(MS(6000)), MS(4000));
    }

    #[test]
    fn outage_lasts_until_the_same_client_succeeds() {
        let mut probes = Probes::default();
        probes.record(0, MS(10)..MS(11), Some("first".into()), MS(10));
        probes.record(1, MS(20)..MS(22), None, MS(10));
        probes.record(0, MS(30)..MS(31), Some("latest".into()), MS(10));
        let outage = Outage { since: MS(10), cause: "latest".into() };
        assert_eq!(probes.current_outage(MS(35)), Some(outage));
        assert_eq!(probes.longest_outage(MS(35)), MS(25));

        probes.record(0, MS(40)..MS(44), None, MS(10));
        assert_eq!(probes.longest_outage(MS(900)), MS(34));
        assert_eq!(probes.latencies(), [2, 4, 4, 4].map(|ms| Some(MS(ms))));
    }
}
