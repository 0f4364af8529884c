//! Decides whether a connection can serve another call. A call is identified by its deadline.

use tokio::time::Instant;

use crate::backend::redis::transport::socket::MAX_IDLE;

pub(super) struct Health {
    last_reply: Instant,
    latest_deadline: Instant,
    /// The server counts as silent from then on, unless it replies first. This outlasts a cancelled call.
    silent_from: Option<Instant>,
    is_retired: bool,
}

impl Health {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_reply: now, latest_deadline: now, silent_from: None, is_retired: false }
    }

    pub(super) fn sent(&mut self, deadline: Instant) {
        self.latest_deadline = self.latest_deadline.max(deadline);
        self.silent_from.get_or_insert(deadline);
    }

    pub(super) fn replied(&mut self, deadline: Instant, now: Instant) {
        self.last_reply = now;
        let has_later_call = deadline < self.latest_deadline;
        self.silent_from = has_later_call.then_some(self.latest_deadline);
    }

    pub(super) fn retire(&mut self) {
        self.is_retired = true;
    }

    pub(super) fn is_usable(&self, now: Instant) -> bool {
        let is_silent = self.silent_from.is_some_and(|from| from <= now);
        let is_idle = now.duration_since(self.last_reply) >= MAX_IDLE;
        !self.is_retired && !is_silent && !is_idle
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn link_is_unusable_after_an_unanswered_call_or_a_long_pause() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut health = Health::new(start);
        health.sent(at(5));
        health.sent(at(6));
        assert!(health.is_usable(at(4)) && !health.is_usable(at(5)));

        health.replied(at(5), at(2));
        assert!(health.is_usable(at(5)) && !health.is_usable(at(6)));

        health.replied(at(6), at(3));
        assert!(health.is_usable(at(62)) && !health.is_usable(at(63)));

        health.retire();
        health.replied(at(6), at(4));
        assert!(!health.is_usable(at(4)));
    }
}
