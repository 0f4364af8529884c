//! Finds the next event for the worker's single timer.

use tokio::time::Instant;

use super::Worker;

/// A timer event.
#[derive(Clone, Copy)]
pub(super) enum Due {
    RetryReleases,
    ProbeAgain,
    Overdue,
    CallEnds,
    Reinspect,
    DeferredExpired,
    /// A slow node may have stopped replying.
    Silent,
    End,
}

impl Worker {
    /// Returns the earliest timer event and its time.
    pub(super) fn next_due(&self) -> Option<(Instant, Due)> {
        // The pause is a backoff that delays release retries and inspections on a failing node. It is skipped
        // during a shutdown, and while a deferred request, such as a renewal, is waiting.
        let is_urgent = self.lifecycle.is_draining() || !self.deferred.is_empty();
        let pause = if is_urgent { None } else { self.pause.until() };

        let mut next = Earliest(None);
        next.offer(after_pause(self.retry_releases, pause), Due::RetryReleases);

        if let Some(at) = self.connection.probe_again_at() {
            // The node is already marked unresponsive, so it needs no overdue checks.
            next.offer(Some(at), Due::ProbeAgain);
        } else {
            next.offer(self.calls.overdue_at(), Due::Overdue);
            next.offer(self.reads.overdue_at().filter(|_| self.connection.is_open()), Due::Overdue);
            next.offer(self.admission.overdue_at(self.common.unresponsive_after), Due::Overdue);
        }
        next.offer(self.calls.ends_at(), Due::CallEnds);

        if self.connection.is_open() {
            next.offer(after_pause(self.admission.next_inspection(), pause), Due::Reinspect);
            next.offer(after_pause(self.writability.next_inspection(), pause), Due::Reinspect);
        }

        next.offer(self.deferred_deadline(), Due::DeferredExpired);
        next.offer(self.readiness.slow_until(), Due::Silent);
        next.offer(self.lifecycle.deadline(), Due::End);
        next.0
    }
}

/// The earliest event so far. The first one offered wins a tie.
///
/// The search runs on every iteration of the event loop, and iterator adapters take twice as long.
struct Earliest(Option<(Instant, Due)>);

impl Earliest {
    #[inline]
    fn offer(&mut self, at: Option<Instant>, due: Due) {
        let Some(at) = at else { return };
        if self.0.is_none_or(|(earliest, _)| at < earliest) {
            self.0 = Some((at, due));
        }
    }
}

/// Postpones a scheduled event until the end of the pause, if there is one.
#[inline]
fn after_pause(at: Option<Instant>, pause: Option<Instant>) -> Option<Instant> {
    let at = at?;
    match pause {
        Some(pause_end) => Some(at.max(pause_end)),
        None => Some(at),
    }
}
