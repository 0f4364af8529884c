//! Decides whether a client's renewals leave room for another lock, and when to measure the server.

use std::{collections::BTreeMap, mem, time::Duration};

use crate::{
    runtime::Moment,
    types::{LockParams, validity::valid_for},
};

/// New locks wait while renewals need more than this share of the server's rate.
const FULL: f64 = 0.5;
/// The limit for acquisitions that were already in flight. It is higher, so that few are wasted.
const OVERFULL: f64 = 0.6;

/// With fewer leases, a trial would measure the server's latency instead of its capacity.
const FEW: u32 = 32;
/// A trial renews half of the leases, within these bounds.
const SMALL_TRIAL: u32 = 128;
const LARGE_TRIAL: u32 = 4_096;
/// A smaller window would slow down the first trials on a distant server.
const MIN_WINDOW: u32 = 128;
/// Acquisitions may have to wait for a trial, so it is planned to end within this time.
const MAX_TRIAL_TIME: Duration = Duration::from_secs(2);
/// Bounds the time to detect a recovery, however long the TTLs are.
const MAX_PAUSE_WHILE_FULL: Duration = Duration::from_secs(10);

/// The interval at which a lease needs the server, or `None` if it is not renewed.
///
/// This is half the time from a renewal becoming due until expiry, which by default is about the
/// renewal interval. Later renewals can tolerate less delay, and therefore count for more.
pub(super) fn period(params: &LockParams) -> Option<Duration> {
    let slack = valid_for(params.ttl, params.drift).saturating_sub(params.renew_every?);
    Some(slack.div_f64(2.0).max(Duration::from_millis(1)))
}

#[derive(Debug, Default)]
pub(super) struct Load {
    pub(super) held: u32,
    /// The renewals per second that the leases need.
    pub(super) demand: f64,
    /// The number of leases with each [`period`].
    periods: BTreeMap<Duration, u32>,
    /// The writes per second in the last two trials.
    latest_rate: Option<f64>,
    previous_rate: Option<f64>,
    measured_at: Moment,
    /// The number of leases for which the latest trial was planned.
    measured_with: u32,
    /// Whether a lease was added since the latest trial began.
    has_new_leases: bool,
    last_grant: Moment,
    last_renewal: Moment,
    trial: Option<Trial>,
}

#[derive(Debug)]
struct Trial {
    started: Moment,
    confirmed: u32,
    target: u32,
}

impl Load {
    pub(super) fn add(&mut self, period: Duration, sent: Moment, now: Moment) {
        // No trial detects a recovery while there are few leases, so the old rates expire.
        if self.held < FEW && now.since(self.measured_at) >= MAX_PAUSE_WHILE_FULL {
            self.latest_rate = None;
            self.previous_rate = None;
        }

        let count = self.periods.entry(period).or_default();
        *count = count.saturating_add(1);
        self.held = self.held.saturating_add(1);
        self.demand += period.as_secs_f64().recip();
        self.has_new_leases = true;

        // Grants compete with a trial for the server, so they count towards its rate.
        let previous = mem::replace(&mut self.last_grant, now);
        self.confirm_write(sent.max(previous), now);
    }

    pub(super) fn remove(&mut self, period: Duration) {
        match self.periods.get_mut(&period) {
            Some(count) if *count > 1 => *count = count.saturating_sub(1),
            Some(_) | None => drop(self.periods.remove(&period)),
        }
        self.held = self.held.saturating_sub(1);
        self.demand -= period.as_secs_f64().recip();

        // Growth after many releases is measured again, but mere fluctuation is not.
        self.measured_with = self.measured_with.min(self.held.saturating_mul(2).max(SMALL_TRIAL));
        if self.held == 0 {
            self.demand = 0.0;
            self.trial = None;
        }
    }

    /// The server's writes per second. A stall slows only one trial, so the better of two counts.
    pub(super) fn rate(&self) -> Option<f64> {
        Some(self.latest_rate?.max(self.previous_rate?))
    }

    /// Whether new locks must wait.
    pub(super) fn is_full(&self) -> bool {
        self.held >= FEW && self.rate().is_some_and(|rate| self.demand > rate * FULL)
    }

    /// Whether a lease that was just added must be released again.
    ///
    /// Only the other leases count. Its release would otherwise make room for an endless retry.
    pub(super) fn is_surplus(&self, params: &LockParams) -> bool {
        let Some(rate) = self.rate() else { return false };
        let Some(period) = period(params) else { return false };
        let others = self.demand - period.as_secs_f64().recip();
        self.held > FEW && others > rate * OVERFULL
    }

    /// Estimates how many more leases like the current ones fit.
    pub(super) fn room(&self) -> u32 {
        if self.is_full() {
            return 0;
        }
        let Some(rate) = self.rate() else { return u32::MAX };
        writes_within(self.mean_period(), rate * FULL).saturating_sub(self.held).max(1)
    }

    /// The most attempts to keep in flight. More would only yield grants that must be released.
    pub(super) fn max_attempts(&self) -> u32 {
        if self.held < FEW { u32::MAX } else { self.room().max(FEW) }
    }

    /// The most renewals to keep in flight. More would only queue in the server, where they can
    /// time out and are not ordered by expiry.
    pub(super) fn window(&self) -> u32 {
        let Some(rate) = self.rate() else { return u32::MAX };
        // The window limits the measured rate of a distant server, so the demand is its floor.
        let needed = self.demand.max(rate * FULL);
        writes_within(self.shortest_period().div_f64(2.0), needed).max(MIN_WINDOW)
    }

    /// Starts a trial if one is due, and returns the number of leases to renew for it.
    pub(super) fn start_trial(&mut self, now: Moment) -> Option<u32> {
        if !self.is_trial_due(now) {
            return None;
        }

        // The trial does not wait for its slowest renewals, whose rows may be blocked.
        let size = self.trial_size();
        let target = size.saturating_sub(size / 8);
        self.trial = Some(Trial { started: now, confirmed: 0, target });
        self.measured_with = self.held;
        self.has_new_leases = false;
        Some(size)
    }

    pub(super) fn cancel_trial(&mut self) {
        self.trial = None;
    }

    pub(super) fn confirm_renewal(&mut self, sent: Moment, now: Moment) {
        let previous = mem::replace(&mut self.last_renewal, now);
        self.confirm_write(sent.max(previous), now);
    }

    /// Counts a write, on which the server has worked `since` then, towards the current trial.
    fn confirm_write(&mut self, since: Moment, now: Moment) {
        let Some(trial) = &mut self.trial else { return };
        // A batch that began before the trial would otherwise seem to have taken no time.
        trial.started = trial.started.min(since);
        trial.confirmed = trial.confirmed.saturating_add(1);
        if trial.confirmed < trial.target {
            return;
        }

        let elapsed = now.since(trial.started).max(Duration::from_micros(1));
        self.previous_rate = self.latest_rate;
        self.latest_rate = Some(f64::from(trial.confirmed) / elapsed.as_secs_f64());
        self.measured_at = now;
        self.trial = None;
    }

    fn is_trial_due(&self, now: Moment) -> bool {
        if self.held < FEW || self.trial.is_some() {
            return false;
        }

        // A first or a much lower rate takes effect only when another trial confirms it.
        let Some((latest, previous)) = self.latest_rate.zip(self.previous_rate) else {
            return true;
        };
        if latest < previous * 0.8 {
            return true;
        }

        // More leases allow a larger trial, which may reveal more capacity.
        if f64::from(self.held) >= f64::from(self.measured_with) * 1.25 {
            return true;
        }

        let age = now.since(self.measured_at);
        if self.is_full() {
            return age >= self.mean_period().min(MAX_PAUSE_WHILE_FULL);
        }
        self.has_new_leases && age >= self.mean_period().saturating_mul(3)
    }

    fn trial_size(&self) -> u32 {
        let Some(rate) = self.latest_rate else { return FEW };
        let wanted = (self.held / 2).clamp(SMALL_TRIAL, LARGE_TRIAL).min(self.held);

        // The most urgent lease must be able to wait behind the whole trial.
        let affordable = writes_within(self.shortest_period().min(MAX_TRIAL_TIME), rate);
        wanted.min(affordable).max(FEW)
    }

    fn shortest_period(&self) -> Duration {
        self.periods.keys().next().copied().unwrap_or_default()
    }

    fn mean_period(&self) -> Duration {
        Duration::try_from_secs_f64(f64::from(self.held) / self.demand).unwrap_or(Duration::MAX)
    }
}

#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the conversion rounds down and saturates"
)]
fn writes_within(time: Duration, rate: f64) -> u32 {
    (time.as_secs_f64() * rate) as u32
}
