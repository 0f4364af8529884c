//! Decides whether a connection can serve another call. A call is identified by the deadline for its reply.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::backend::redis::transport::adapter::MAX_IDLE;

pub(super) struct Health {
    last_reply: Instant,
    /// The deadlines of the calls that await a reply, including cancelled ones.
    unanswered: BTreeSet<Instant>,
    is_retired: bool,
}

impl Health {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_reply: now, unanswered: BTreeSet::new(), is_retired: false }
    }

    pub(super) fn sent(&mut self, deadline: Instant) {
        self.unanswered.insert(deadline);
    }

    /// Replies arrive in order, so the earlier calls have been answered too.
    pub(super) fn replied(&mut self, deadline: Instant, now: Instant) {
        self.last_reply = now;
        while self.unanswered.first().is_some_and(|first| *first <= deadline) {
            self.unanswered.pop_first();
        }
    }

    pub(super) fn retire(&mut self) {
        self.is_retired = true;
    }

    pub(super) fn is_usable(&self, now: Instant) -> bool {
        let is_silent = self.unanswered.first().is_some_and(|deadline| *deadline <= now);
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
        health.sent(at(7));
        assert!(health.is_usable(at(4)) && !health.is_usable(at(5)));

        health.replied(at(5), at(2));
        assert!(health.is_usable(at(5)) && !health.is_usable(at(6)));

        health.replied(at(7), at(3));
        assert!(health.is_usable(at(62)) && !health.is_usable(at(63)));

        health.retire();
        health.replied(at(7), at(4));
        assert!(!health.is_usable(at(4)));
    }
}
