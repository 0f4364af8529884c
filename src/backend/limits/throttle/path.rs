//! Decides whether a node's reply was delayed by a queue. As in `CoDel`, the fastest reply shows the
//! round trip, and a delay beyond a target shows a queue.
//!
//! Four other causes of delay must not slow the client down:
//!
//! - **A slower link or server.** While no delay is [severe](MIN_SEVERE_DELAY), only the part beyond
//!   the usual delay counts. A queue keeps growing, and soon causes a severe one.
//! - **Jitter.** The target grows with each delay that did no harm, and halves with each that did.
//! - **Distance**, as after a failover. The latency then stays the same although the client slows
//!   down, whereas a queue drains.
//! - **One slow lock**, on a server that runs requests concurrently. Later requests then overtake it.
//!
//! The first three count in *rounds*. A round begins with the first reply to a request of the previous one.

use std::time::Duration;

use tokio::time::Instant;

use super::{Limits, REMEMBER_FOR};

/// The least delay that can show an overload. Shorter ones also occur on an idle system, and twice this
/// is still within the default node timeout of 200 ms.
pub(crate) const MIN_DELAY: Duration = Duration::from_millis(80);
/// A delay is *severe* if it reaches both this and the tolerated rise. This is the default node timeout
/// of a quorum, and calls of four such round trips still end within a second.
const MIN_SEVERE_DELAY: Duration = Duration::from_millis(200);
/// The same latency in this many late rounds shows a longer round trip. The window has at least halved
/// by then.
const STEADY_ROUNDS: u32 = 3;
/// The share by which steady latencies may differ.
const STEADY: f64 = 0.05;
/// With jitter, it takes this many late rounds in a row. The pauses between them outlast any queue.
const LATE_ROUNDS: u32 = 8;
/// A reply within this share of the longer round trip shows that it was a queue after all.
const DISPROOF: f64 = 0.85;

/// What one reply shows about a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sample {
    pub(super) round_trip: Duration,
    /// The delay, as a share of the target. Above 1, the reply is *late*.
    pub(super) load: f64,
    /// Whether this reply has shown that the latest ones were not late, but the node more distant.
    pub(super) has_moved: bool,
}

impl Sample {
    pub(super) fn is_late(self) -> bool {
        self.load > 1.0
    }
}

#[derive(Debug, Default)]
pub(super) struct Path {
    min_target: Duration,
    max_rise: Duration,
    fastest: Option<Duration>,
    /// The round trip while the node appears to be more distant.
    longer: Option<Duration>,
    /// What the target has gained from jitter.
    slack: Duration,
    /// A moving average of the rounds' delays.
    usual_delay: Duration,
    severe_at: Option<Instant>,
    /// When the newest request with a prompt reply was sent.
    prompt_sent: Option<Instant>,
    round_began: Option<Instant>,
    /// The latency of the latest round.
    latest: Duration,
    steady_rounds: u32,
    late_rounds: u32,
}

impl Path {
    pub(super) fn new(limits: Limits) -> Self {
        Self { min_target: limits.min_delay, max_rise: limits.max_rise, ..Self::default() }
    }

    /// A delay beyond `max_delay` does harm.
    pub(super) fn answered(&mut self, sent: Instant, now: Instant, max_delay: Duration) -> Sample {
        let latency = now.duration_since(sent);
        let fastest = self.fastest.map_or(latency, |fastest| fastest.min(latency));
        self.fastest = Some(fastest);
        self.longer.take_if(|longer| latency < longer.mul_f64(DISPROOF));

        let mut sample = self.sample(latency, fastest, max_delay);
        let exceeds_target = sample.is_late();
        // This includes a longer round trip, which may be a queue after all.
        let delay = latency.saturating_sub(fastest);
        self.note_if_severe(delay, max_delay, now);
        if self.severe_at.is_none_or(|at| now.duration_since(at) >= REMEMBER_FOR) {
            sample.load = sample.load.min(self.load_of_rise(delay, max_delay));
        }

        if !exceeds_target {
            self.prompt_sent = self.prompt_sent.max(Some(sent));
        } else if self.prompt_sent > Some(sent) {
            return Sample { load: sample.load.min(1.0), ..sample };
        }

        let begins_round = self.round_began <= Some(sent);
        if !begins_round {
            return sample;
        }
        self.round_began = Some(now);
        self.usual_delay = self.usual_delay.saturating_add(delay).div_f64(2.0);
        self.adapt_slack(latency.saturating_sub(sample.round_trip), max_delay);
        self.count_round(latency, exceeds_target);
        if self.steady_rounds < STEADY_ROUNDS && self.late_rounds < LATE_ROUNDS {
            return sample;
        }

        self.longer = Some(latency);
        self.count_round(latency, false);
        Sample { round_trip: latency, load: 0.0, has_moved: true }
    }

    /// Returns `None` if the request has timed out before it was late, as on a distant node.
    pub(super) fn timed_out(
        &mut self,
        sent: Instant,
        now: Instant,
        max_delay: Duration,
    ) -> Option<Sample> {
        let waited = now.duration_since(sent);
        // The reply would have taken longer still.
        self.note_if_severe(waited, max_delay, now);
        let sample = self.sample(waited, self.fastest?, max_delay);
        sample.is_late().then_some(sample)
    }

    fn sample(&self, latency: Duration, fastest: Duration, max_delay: Duration) -> Sample {
        let round_trip = self.longer.unwrap_or(fastest);
        // The jitter of a distant node is larger too.
        let least_target = MIN_DELAY.max(fastest);
        let target = self.min_target.saturating_add(self.slack).min(max_delay).max(least_target);
        let load = latency.saturating_sub(round_trip).div_duration_f64(target);
        Sample { round_trip, load, has_moved: false }
    }

    fn tolerated_rise(&self, max_delay: Duration) -> Duration {
        self.max_rise.min(max_delay).max(MIN_DELAY)
    }

    fn note_if_severe(&mut self, delay: Duration, max_delay: Duration, now: Instant) {
        if delay >= self.tolerated_rise(max_delay).max(MIN_SEVERE_DELAY) {
            self.severe_at = Some(now);
        }
    }

    /// Returns the load that `delay` shows by how far it exceeds the usual one.
    fn load_of_rise(&self, delay: Duration, max_delay: Duration) -> f64 {
        // The window must stop growing before the delay is severe.
        let usual = self.usual_delay.min(MIN_SEVERE_DELAY.saturating_sub(self.min_target));
        let rise = delay.saturating_sub(usual);
        let load = rise.div_duration_f64(self.min_target);
        if rise > self.tolerated_rise(max_delay) { load } else { load.min(1.0) }
    }

    fn adapt_slack(&mut self, delay: Duration, max_delay: Duration) {
        if delay > max_delay {
            self.slack = self.slack.div_f64(2.0);
        } else {
            let excess = delay.saturating_sub(self.min_target).saturating_sub(self.slack);
            self.slack = self.slack.saturating_add(excess.div_f64(2.0));
        }
    }

    fn count_round(&mut self, latency: Duration, is_late: bool) {
        if is_late {
            let is_steady = latency.abs_diff(self.latest) <= latency.mul_f64(STEADY);
            self.steady_rounds = if is_steady { self.steady_rounds.saturating_add(1) } else { 1 };
            self.late_rounds = self.late_rounds.saturating_add(1);
        } else {
            self.steady_rounds = 0;
            self.late_rounds = 0;
        }
        self.latest = latency;
    }
}
