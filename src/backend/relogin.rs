//! Decides when a denial is a reason to log in again.
//!
//! A server can keep the sessions of a user that has been dropped, and deny everything that they
//! request. A new connection then gets the current login. That login can arrive late, so the attempts
//! are frequent while locks may still be valid. They then slow down, so that a lasting denial causes
//! no storm of connections.

use std::time::Duration;

use crate::runtime::Moment;

const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// A denial has ended if none follows within this time. Clients probe a server that denies them more often.
const ENDS_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Relogins {
    denial: Option<Denial>,
}

#[derive(Debug)]
struct Denial {
    first: Moment,
    latest: Moment,
    latest_attempt: Moment,
}

impl Relogins {
    /// Records a denial, and returns whether to log in again.
    pub(super) fn denied(&mut self, now: Moment) -> bool {
        let lasting = self.denial.as_mut().filter(|denial| now.since(denial.latest) < ENDS_AFTER);
        let Some(denial) = lasting else {
            self.denial = Some(Denial { first: now, latest: now, latest_attempt: now });
            return true;
        };

        denial.latest = now;
        let pause = now.since(denial.first).div_f64(5.0).clamp(MIN_PAUSE, MAX_PAUSE);
        let is_due = now.since(denial.latest_attempt) >= pause;
        if is_due {
            denial.latest_attempt = now;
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
        assert_eq!(attempts(0..70), [0, 1, 2, 3, 4, 5, 7, 9, 12, 15, 19, 24, 30, 38, 48, 58, 68]);
    }

    #[test]
    fn each_rotation_is_answered_at_once() {
        assert_eq!(attempts((0..50).chain([55, 56])).last(), Some(&56));
    }
}
