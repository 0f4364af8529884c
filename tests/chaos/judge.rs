//! Pure invariant checks on the client logs.

use std::{collections::BTreeMap, time::Duration};

use quorumlock::sim::history::{Hold, double_holds};

use crate::{
    assumptions::{Persistence, explains, forgot},
    client::Observations,
    event::{Event, What},
    fault::{Action, Done, Target},
    worker::{PROGRESS_WITHIN, RESOURCES},
};

/// The outcome of a round.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    /// Invariant violations, which fail the run.
    pub(crate) violations: Vec<String>,
    /// Overlapping holders explained by a broken assumption.
    pub(crate) excused: Vec<String>,
    pub(crate) counts: Counts,
}

/// Event counts and maximum durations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) attempts: usize,
    pub(crate) locks: usize,
    pub(crate) contended: usize,
    pub(crate) no_quorum: usize,
    pub(crate) given_up: usize,
    /// Attempts to acquire private locks.
    pub(crate) littered: usize,
    pub(crate) lost: usize,
    pub(crate) confirmed: usize,
    /// Releases that were confirmed despite an intervening holder, after a master lost the key.
    pub(crate) wrongly_confirmed: usize,
    pub(crate) writes: usize,
    /// Unfenced writes that overwrote another holder's write.
    pub(crate) harmed: usize,
    /// Writes rejected by the fenced resource.
    pub(crate) fenced: usize,
    pub(crate) longest_wait: Duration,
    /// The longest acquisition wait after all faults were healed.
    pub(crate) longest_wait_when_well: Duration,
}

/// One hold of a lock by one task.
#[derive(Clone, Debug)]
struct Held {
    hold: Hold,
    /// The start of the successful attempt.
    began: Duration,
    /// The validity, measured from the start of a successful round.
    valid_for: Duration,
    /// The time of each validity check, and the start of the latest successful round before it.
    rounds: Vec<(Duration, Duration)>,
    token: Option<u64>,
    /// When it was last seen to be valid.
    looked: Duration,
    is_confirmed: bool,
}

/// Judges a round. All faults were healed at `well`.
pub(crate) fn judge(
    seen: &[Observations],
    done: &[Done],
    persistence: Persistence,
    well: Duration,
) -> Verdict {
    let mut verdict = Verdict::default();
    let mut held = Vec::new();
    for seen in seen {
        let mut tasks: BTreeMap<usize, Vec<&Event>> = BTreeMap::new();
        seen.events.iter().for_each(|event| tasks.entry(event.task).or_default().push(event));
        for events in tasks.values() {
            held.extend(verdict.follow(seen, events, done, well));
        }
    }
    let holds: Vec<Hold> = held.iter().map(|held| held.hold.clone()).collect();
    for double in double_holds(&holds) {
        let notified = double.second.from;
        let [first, second] = [&double.first, &double.second]
            .map(|hold| held.iter().find(|held| held.hold == *hold).expect("one of them"));
        let since = first.last_round(notified).min(second.began);
        let by = done.iter().find(|done| explains(done, since, notified));
        let what = format!("two holders: {:?} and {:?}", double.first, double.second);
        match by {
            Some(done) => verdict.excused.push(format!("{what}, after {done:?}")),
            None => verdict.violations.push(what),
        }
    }
    for (first, second) in intruders(&held) {
        // A jump can expire the keys while the votes are on their way, and renewal restores them.
        let (requested, notified) = (first.began, second.hold.from);
        let what = format!("a release was confirmed: {:?}, though: {:?}", first.hold, second.hold);
        if done.iter().any(|done| explains(done, requested, notified)) {
            verdict.counts.wrongly_confirmed += 1;
            verdict.excused.push(what);
        } else {
            verdict.violations.push(what);
        }
    }
    let disordered = disordered_tokens(&held);
    // If a majority lost data, the largest token may be lost too.
    if forgot(done, persistence).len() >= 3 {
        verdict.excused.extend(disordered);
    } else {
        verdict.violations.extend(disordered);
    }
    verdict
}

impl Counts {
    fn count(&mut self, what: &What) {
        let count = match what {
            What::Try { .. } => &mut self.attempts,
            What::Granted { .. } => &mut self.locks,
            What::Refused { is_contended: true } => &mut self.contended,
            What::Refused { is_contended: false } => &mut self.no_quorum,
            What::GaveUp => &mut self.given_up,
            What::Littered => &mut self.littered,
            What::Lost => &mut self.lost,
            What::Confirmed => &mut self.confirmed,
            What::Fenced => &mut self.fenced,
            What::Wrote { harmed } => {
                self.harmed += usize::from(*harmed);
                &mut self.writes
            }
            _ => return,
        };
        *count += 1;
    }
}

impl Held {
    /// Applies an event that the task logged after the grant.
    fn see(&mut self, at: Duration, what: &What) {
        match what {
            What::Valid { until } => {
                self.hold.until = self.hold.until.max(*until);
                self.rounds.push((at, until.saturating_sub(self.valid_for)));
                self.looked = at;
            }
            // The lock was lost early, at an unknown time after the last check.
            What::Lost if at < self.hold.until => self.hold.until = self.looked,
            What::Releasing => self.hold.until = self.hold.until.min(at),
            What::Confirmed => self.is_confirmed = true,
            _ => {}
        }
    }

    /// Returns the start of the latest round that the holder knew had succeeded at time `by`.
    fn last_round(&self, by: Duration) -> Duration {
        let known = self.rounds.iter().take_while(|(looked, _)| *looked <= by);
        known.map(|(_, began)| *began).max().unwrap_or(self.began)
    }
}

impl Verdict {
    /// Reconstructs one task's holds and checks its events.
    fn follow(
        &mut self,
        seen: &Observations,
        events: &[&Event],
        done: &[Done],
        well: Duration,
    ) -> Vec<Held> {
        let mut held = Vec::new();
        let mut trying: Option<(Duration, usize)> = None;
        let client = seen.client;
        for Event { at, what, .. } in events.iter().copied() {
            self.counts.count(what);
            match what {
                What::Try { resource, .. } => trying = Some((*at, *resource)),
                What::Granted { resource, began, until, token } => held.push(Held {
                    hold: Hold {
                        client,
                        resource: format!("r{resource}"),
                        from: *at,
                        until: *until,
                    },
                    began: *began,
                    valid_for: until.saturating_sub(*began),
                    rounds: vec![(*at, *began)],
                    token: *token,
                    looked: *at,
                    is_confirmed: false,
                }),
                What::Slow { from, limit } => self.slow(client, *from, *at, *limit, done),
                What::Violation(what) => self.violations.push(what.clone()),
                _ => {
                    if let Some(held) = held.last_mut() {
                        held.see(*at, what);
                    }
                }
            }
            if matches!(what, What::Granted { .. } | What::Refused { .. } | What::GaveUp) {
                if let Some((since, resource)) = trying.take() {
                    self.waited(client, resource, since, *at, well);
                }
            }
        }
        if let Some(death) = seen.death {
            for held in &mut held {
                held.hold.until = held.hold.until.min(death);
            }
        }
        held
    }

    fn waited(
        &mut self,
        client: usize,
        resource: usize,
        since: Duration,
        end: Duration,
        well: Duration,
    ) {
        let counts = &mut self.counts;
        counts.longest_wait = counts.longest_wait.max(end.saturating_sub(since));
        let when_well = end.saturating_sub(since.max(well));
        counts.longest_wait_when_well = counts.longest_wait_when_well.max(when_well);
        if when_well > PROGRESS_WITHIN {
            let what =
                format!("client {client} waited {when_well:?} for r{resource} without faults");
            self.violations.push(what);
        }
    }

    /// Reports a call that exceeded its limit by more than the time its process was paused.
    fn slow(
        &mut self,
        client: usize,
        from: Duration,
        at: Duration,
        limit: Duration,
        done: &[Done],
    ) {
        let slot = client % 100;
        let of_client = done.iter().filter(|done| done.target == Target::Client(slot));
        let (mut paused, mut since) = (Duration::ZERO, None);
        for done in of_client {
            match done.action {
                Action::PauseClient => since = Some(done.from),
                Action::ResumeClient => {
                    let begin = since.take().unwrap_or(from).max(from);
                    paused += done.until.min(at).saturating_sub(begin);
                }
                _ => {}
            }
        }
        let took = (at - from).saturating_sub(paused);
        if took > limit {
            self.violations.push(format!("client {client}: a call took {took:?}, not {limit:?}"));
        }
    }
}

/// Returns the pairs of holds where the second was requested and granted between the first's grant
/// and its confirmed release.
fn intruders(held: &[Held]) -> Vec<(&Held, &Held)> {
    let mut found = Vec::new();
    for resource in 0..RESOURCES {
        let name = format!("r{resource}");
        let mut held: Vec<&Held> = held.iter().filter(|held| held.hold.resource == name).collect();
        held.sort_by_key(|held| held.hold.from);
        for (place, first) in held.iter().enumerate().filter(|(_, held)| held.is_confirmed) {
            let later = held[place + 1..].iter();
            let beside = later.take_while(|second| second.hold.from < first.hold.until);
            let within = beside.filter(|second| second.began > first.hold.from);
            // A grant that had already expired on arrival is not a hold.
            let within = within.filter(|second| second.hold.from < second.hold.until);
            found.extend(within.map(|second| (*first, *second)));
        }
    }
    found
}

/// Checks that tokens are unique, and larger than any granted before their attempt began. On
/// durable masters this does not depend on clocks.
fn disordered_tokens(held: &[Held]) -> Vec<String> {
    let mut with_token: Vec<(&Held, u64)> =
        held.iter().filter_map(|held| Some((held, held.token?))).collect();
    with_token.sort_by_key(|(held, token)| (&held.hold.resource, *token));
    let disordered = with_token.windows(2).filter(|pair| {
        let ((first, small), (second, large)) = (&pair[0], &pair[1]);
        first.hold.resource == second.hold.resource
            && (small == large || second.hold.from < first.began)
    });
    disordered.map(|pair| format!("tokens out of order: {:?} and {:?}", pair[0], pair[1])).collect()
}
