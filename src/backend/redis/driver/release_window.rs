//! Limits the bytes of the releases in flight, so that a burst does not delay renewals on a slow link.
//!
//! The bandwidth is unknown, so each burst starts with a small window. As in TCP's slow start, the
//! window doubles with each round trip of prompt replies. Slow replies shrink it.

use std::time::Duration;

/// Takes half a second at 256 kbit/s.
const MIN_BYTES: usize = 16 * 1024;
/// A reply within this time is always prompt.
const PROMPT: Duration = Duration::from_millis(400);
/// On a distant node, so is a reply that is this much slower than the fastest one.
const JITTER: Duration = Duration::from_millis(100);
/// A doubled window doubles the delay, which must remain below the reply timeout.
const MAX_PROMPT: Duration = Duration::from_millis(800);

#[derive(Debug)]
pub(super) struct ReleaseWindow {
    bytes: usize,
    fastest: Duration,
}

impl Default for ReleaseWindow {
    fn default() -> Self {
        Self { bytes: MIN_BYTES, fastest: Duration::MAX }
    }
}

impl ReleaseWindow {
    pub(super) fn has_room(&self, bytes_in_flight: usize) -> bool {
        bytes_in_flight < self.bytes
    }

    /// Adapts to a release of `bytes` that has ended after `took`.
    pub(super) fn record(&mut self, bytes: usize, took: Duration, bytes_in_flight: usize) {
        self.fastest = self.fastest.min(took);
        let prompt = self.fastest.saturating_add(JITTER).clamp(PROMPT, MAX_PROMPT);
        let adapted = if took <= prompt {
            self.bytes.saturating_add(bytes)
        } else {
            self.bytes.saturating_sub(bytes)
        };
        // A window that is not in use is no evidence of bandwidth.
        self.bytes = adapted.min(bytes_in_flight.saturating_mul(2)).max(MIN_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_grows_only_while_it_is_used_and_replies_are_prompt() {
        let mut window = ReleaseWindow::default();
        window.record(100, PROMPT, MIN_BYTES);
        window.record(100, PROMPT, MIN_BYTES);
        assert_eq!(window.bytes, MIN_BYTES + 200);

        window.record(100, 2 * PROMPT, MIN_BYTES);
        assert_eq!(window.bytes, MIN_BYTES + 100);

        window.record(100, PROMPT, 100);
        assert_eq!(window.bytes, MIN_BYTES);
    }
}
