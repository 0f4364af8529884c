//! Decides when a denial is a reason to log in again.
//!
//! A server can keep the sessions of a user that has been dropped, and deny everything that they
//! request. A new connection then gets the current login. If the denial lasts, the pause between two
//! attempts doubles, so that it causes no storm of connections.

use std::time::Duration;

use crate::runtime::Moment;

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// A denial has ended if none follows within this time. Clients probe a server that denies them more often.
const ENDS_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Relogins {
    denial: Option<Denial>,
}

#[derive(Debug)]
struct Denial {
    latest: Moment,
    latest_attempt: Moment,
    pause: Duration,
}

impl Relogins {
    /// Records a denial, and returns whether to log in again.
    pub(super) fn denied(&mut self, now: Moment) -> bool {
        let lasting = self.denial.as_mut().filter(|denial| now.since(denial.latest) < ENDS_AFTER);
        let Some(denial) = lasting else {
            self.denial = Some(Denial { latest: now, latest_attempt: now, pause: FIRST_PAUSE });
            return true;
        };

        denial.latest = now;
        let is_due = now.since(denial.latest_attempt) >= denial.pause;
        if is_due {
            denial.latest_attempt = now;
            denial.pause = denial.pause.saturating_mul(2).min(MAX_PAUSE);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts(denials: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut relogins = Relogins::default();
        let at = |second| Moment::ORIGIN.plus(Duration::from_secs(second));
        denials.filter(|second| relogins.denied(at(*second))).collect()
    }

    #[test]
    fn lasting_denial_backs_off() {
        assert_eq!(attempts(0..100), [0, 1, 3, 7, 15, 31, 61, 91]);
    }

    #[test]
    fn each_rotation_is_answered_at_once() {
        assert_eq!(attempts((0..10).chain([16, 22])), [0, 1, 3, 7, 16, 22]);
    }
}
