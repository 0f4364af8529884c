//! Distinguishes a connection whose replies are late from one whose replies have stopped.
//!
//! An overloaded Redis executes the commands of all its clients before it replies to any, so it can be
//! silent for seconds. A silence therefore only counts once it is well above the recent ones.

use std::time::Duration;

use tokio::time::Instant;

/// A silence may be this many times the longest recent one.
const TOLERANCE: u32 = 2;
/// A longer silence ends the connection.
const MAX_SILENCE: Duration = Duration::from_secs(2);
/// A silence counts less with its age, and not at all after this time.
const REMEMBER_FOR_MS: u32 = 10_000;
/// It also halves whenever all requests are answered within this time.
const PROMPT: Duration = Duration::from_millis(30);

#[derive(Debug, Default)]
pub(super) struct Pulse {
    last_reply: Option<Instant>,
    /// Since when any reply has been expected.
    busy_since: Option<Instant>,
    /// The longest recent silence that a reply has ended, and when.
    longest: Option<(Duration, Instant)>,
}

impl Pulse {
    pub(super) fn sent(&mut self) {
        self.busy_since.get_or_insert_with(Instant::now);
    }

    pub(super) fn replied(&mut self, expects_more: bool, now: Instant) {
        let silence = now.duration_since(self.silent_since(now)).min(MAX_SILENCE);
        let longest = self.longest_silence(now).max(silence);
        if silence == longest {
            self.longest = Some((silence, now));
        }
        self.last_reply = Some(now);

        if let Some(began) = self.busy_since.take_if(|_| !expects_more)
            && now.duration_since(began) < PROMPT
        {
            self.longest = Some((longest.checked_div(2).unwrap_or_default(), now));
        }
    }

    /// Returns until when the server counts as replying, if it still does. It does so for at least
    /// `grace` after each reply.
    pub(super) fn replying_until(&self, grace: Duration, now: Instant) -> Option<Instant> {
        let tolerated = self.longest_silence(now).saturating_mul(TOLERANCE);
        let after_silence = self.silent_since(now).checked_add(tolerated);
        let after_reply = self.last_reply?.checked_add(grace);
        after_silence.max(after_reply).filter(|until| *until > now)
    }

    fn silent_since(&self, now: Instant) -> Instant {
        self.busy_since.map_or(now, |began| self.last_reply.unwrap_or(began).max(began))
    }

    fn longest_silence(&self, now: Instant) -> Duration {
        let Some((silence, ended)) = self.longest else { return Duration::ZERO };
        // In integers, because this runs for each reply.
        let age_ms = u32::try_from(now.duration_since(ended).as_millis()).unwrap_or(u32::MAX);
        let weighted = silence.saturating_mul(REMEMBER_FOR_MS.saturating_sub(age_ms));
        weighted.checked_div(REMEMBER_FOR_MS).unwrap_or_default()
    }
}
