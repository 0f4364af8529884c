//! Lets a client's concurrent tries of one lock share a verdict.
//!
//! Many simultaneous tries keep splitting the votes, and in an overload, each only starts when its
//! caller is about to give up. Therefore:
//!
//! 1. A few calls try at once, because waiting would double their latency. Beyond that, on busy
//!    servers, and for as long as any call waits, only the one that has the *turn* tries the lock, including
//!    any tie-breaks.
//! 2. If it acquires the lock, all current calls are skipped. If it is refused, so are the calls that
//!    began before its try. The youngest of the others gets the turn, because it has the most time left.
//!    If a turn is cancelled, an older call that has outlived it is the more patient one, and goes first.
//! 3. A call takes over a turn that lasts too long, because its holder may no longer be polled.
//! 4. Errors are never shared. A call makes its own try if there has been no verdict for most of its
//!    wait, or as soon as another has failed for a reason other than its deadline.

use std::time::Duration;

use foldhash::HashMap;
use tokio::time::{Instant, timeout_at};

use super::{Locker, check_runtime};
use crate::{
    backend::telemetry::metrics::Waiting,
    client::guard::enclosing,
    runtime::{Moment, Mutex, watch},
    types::{AcquireError, Key},
};

/// How many tries may be in flight before calls wait for the turn.
const MAX_UNSHARED: usize = 8;
/// When a turn is taken over. This doubles with each takeover, so that an outage leaves few tries.
const FIRST_TAKEOVER: Duration = Duration::from_millis(100);
/// Exceeds the longest pause of the throttle.
const LAST_TAKEOVER: Duration = Duration::from_millis(3_200);
/// How long a call leaves the turn to those that go first, which may have been cancelled.
const PRECEDENCE: Duration = Duration::from_millis(5);
/// A call keeps this much of its wait for its own try, or half if that is less. A request to an
/// unresponsive server then still ends by the deadline.
const OWN_TRY: Duration = Duration::from_secs(5);

/// The recipes differ in how they treat ties and quarantines, so they share no verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::client) enum Recipe {
    TryRun,
    Job,
}

/// The calls that share verdicts. None of them waits behind a call that the client would serve later.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Group {
    name: Key,
    recipe: Recipe,
    is_nested: bool,
    needs_headroom: bool,
    /// A try whose TTL is too short for the round trip would keep the turn without a verdict.
    ttl: Duration,
}

/// How a try has ended.
#[derive(Clone, Copy)]
enum Outcome {
    Acquired,
    Refused,
    /// The error came before the call's deadline, so waiting would not help the others either.
    Failed,
    /// The call was cancelled, or has reached its deadline.
    Abandoned,
}

/// How long a call waits without any verdict before it makes its own try.
#[derive(Clone, Copy)]
struct Patience {
    since: Instant,
    duration: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Skip,
    Try,
    WaitUntil(Instant),
}

/// The state of one group. Its calls are numbered from 1, in the order in which they began.
struct Turns {
    calls: usize,
    /// How many of them have started their tries.
    tries: usize,
    youngest: u64,
    /// The calls up to this number are skipped.
    skipped: u64,
    /// When the latest try was refused. While that continues, further tries would only add load.
    refused_at: Instant,
    /// The calls up to this number make their own tries.
    dismissed: u64,
    /// The call that has the turn, and for how long it may keep it.
    holder: Option<(u64, Duration)>,
    next_turn: Instant,
    /// If the latest turn was abandoned, the youngest call that had preceded it.
    abandoned_after: Option<u64>,
    /// Notifies the waiting calls of each outcome. Most groups have none.
    outcomes: Option<watch::Sender<()>>,
}

impl Turns {
    fn new(now: Instant) -> Self {
        Self {
            calls: 0,
            tries: 0,
            youngest: 0,
            skipped: 0,
            refused_at: now,
            dismissed: 0,
            holder: None,
            next_turn: now,
            abandoned_after: None,
            outcomes: None,
        }
    }

    /// Decides the next step of a call.
    fn step(
        &mut self,
        number: u64,
        patience: Patience,
        is_busy: impl FnOnce() -> bool,
        now: Instant,
    ) -> Step {
        if number <= self.skipped {
            return Step::Skip;
        }

        let is_only_waiting = self.calls == self.tries.saturating_add(1);
        let has_room = self.tries == 0 || (self.tries < MAX_UNSHARED && !is_busy());
        if is_only_waiting && has_room {
            self.holder = Some((number, FIRST_TAKEOVER));
            self.next_turn = later(now, FIRST_TAKEOVER);
            return Step::Try;
        }

        let turn_at = later(self.next_turn, PRECEDENCE.saturating_mul(self.rank(number)));
        if now >= turn_at {
            let limit = self.holder.map_or(FIRST_TAKEOVER, |(_, limit)| limit.saturating_mul(2));
            let limit = limit.min(LAST_TAKEOVER);
            self.holder = Some((number, limit));
            self.next_turn = later(now, limit);
            return Step::Try;
        }

        let own_try = later(patience.since.max(self.refused_at), patience.duration);
        if number <= self.dismissed || now >= own_try {
            return Step::Try;
        }
        Step::WaitUntil(turn_at.min(own_try))
    }

    /// The calls of rank 0 go first.
    fn rank(&self, number: u64) -> u32 {
        match self.abandoned_after {
            Some(preceding) if number <= preceding => 0,
            Some(_) if number == self.youngest => 1,
            None if number == self.youngest => 0,
            Some(_) | None => 2,
        }
    }

    /// Records the outcome of a try that started after the calls up to `preceding` had begun.
    fn end_try(&mut self, number: u64, preceding: u64, outcome: Outcome, now: Instant) {
        self.tries = self.tries.saturating_sub(1);
        let had_turn = self.holder.take_if(|(holder, _)| *holder == number).is_some();
        if had_turn {
            self.next_turn = now;
            self.abandoned_after = matches!(outcome, Outcome::Abandoned).then_some(preceding);
        }

        let before = (self.skipped, self.dismissed);
        match outcome {
            Outcome::Acquired => self.skipped = self.youngest,
            Outcome::Refused => {
                self.skipped = self.skipped.max(preceding);
                self.refused_at = now;
            }
            Outcome::Failed => self.dismissed = self.youngest,
            Outcome::Abandoned => {}
        }
        // In an outage, thousands of calls can end while as many wait.
        let has_changed = had_turn || before != (self.skipped, self.dismissed);
        if let Some(outcomes) = self.outcomes.as_ref().filter(|_| has_changed) {
            outcomes.send_replace(());
        }
    }
}

/// Only a wait without a limit overflows, and a day is as good.
fn later(at: Instant, duration: Duration) -> Instant {
    at.checked_add(duration.min(Duration::from_secs(86_400))).unwrap_or(at)
}

/// The groups that have calls.
#[derive(Default)]
pub(super) struct SharedTries(Mutex<HashMap<Group, Turns>>);

/// One call of a group. Dropping it leaves the group.
struct Call<'a> {
    tries: &'a SharedTries,
    group: Group,
    number: u64,
    /// Once its try has started, the youngest call that preceded the try.
    preceding: Option<u64>,
    outcome: Outcome,
}

impl<'a> Call<'a> {
    fn begin(tries: &'a SharedTries, group: Group) -> Self {
        let mut groups = tries.0.lock();
        let turns = groups.entry(group.clone()).or_insert_with(|| Turns::new(Instant::now()));
        turns.calls = turns.calls.saturating_add(1);
        turns.youngest = turns.youngest.saturating_add(1);
        Self { tries, group, number: turns.youngest, preceding: None, outcome: Outcome::Abandoned }
    }

    /// Returns what to wait for, or `None` once the call is skipped or its try has started.
    fn advance(
        &mut self,
        patience: Patience,
        is_busy: impl FnOnce() -> bool,
    ) -> Option<(Instant, watch::Receiver<()>)> {
        let mut groups = self.tries.0.lock();
        let turns = groups.get_mut(&self.group)?;
        match turns.step(self.number, patience, is_busy, Instant::now()) {
            Step::Skip => {}
            Step::Try => {
                turns.tries = turns.tries.saturating_add(1);
                self.preceding = Some(turns.youngest);
            }
            Step::WaitUntil(at) => {
                return Some((at, turns.outcomes.get_or_insert_default().subscribe()));
            }
        }
        None
    }

    async fn wait_for_turn(&mut self, patience: Patience, label: &str) {
        let waiting = Waiting::new(label);
        // A call that has had to wait starts no unshared try.
        while let Some((until, mut outcomes)) = self.advance(patience, || true) {
            timeout_at(until, outcomes.changed()).await.ok();
        }
        if self.preceding.is_some() { waiting.continued() } else { waiting.skipped() }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut groups = self.tries.0.lock();
        let Some(turns) = groups.get_mut(&self.group) else { return };
        turns.calls = turns.calls.saturating_sub(1);
        if turns.calls == 0 {
            groups.remove(&self.group);
        } else if let Some(preceding) = self.preceding {
            turns.end_try(self.number, preceding, self.outcome, Instant::now());
        }
    }
}

impl Locker {
    /// Returns the result of `try_lock`, or `None` without calling it if another call of this client has
    /// found the lock held, or has acquired it, since this call began.
    pub(in crate::client) async fn try_in_turn<G, F>(
        &self,
        name: &str,
        recipe: Recipe,
        deadline: Moment,
        try_lock: impl FnOnce() -> F,
    ) -> Result<Option<G>, AcquireError>
    where
        F: Future<Output = Result<Option<G>, AcquireError>>,
    {
        check_runtime()?;
        let called = self.clock.now();
        let wait = deadline.since(called);
        let duration = wait.saturating_sub(wait.div_f64(2.0).min(OWN_TRY));
        let patience = Patience { since: Instant::now(), duration };
        let params = self.default_params()?;
        let group = Group {
            name: Key::new(name),
            recipe,
            is_nested: !enclosing::is_empty(),
            needs_headroom: params.needs_headroom(),
            ttl: params.ttl,
        };

        let mut call = Call::begin(&self.shared_tries, group);
        if call.advance(patience, || self.backend_for(name).is_busy()).is_some() {
            Box::pin(call.wait_for_turn(patience, self.context.label(name))).await;
        }
        if call.preceding.is_none() {
            tracing::debug!(lock = name, "skipped by the verdict of another call");
            return Ok(None);
        }

        let result = try_lock().await;
        call.outcome = match &result {
            Ok(Some(_)) => Outcome::Acquired,
            Ok(None) => Outcome::Refused,
            Err(_) if self.clock.now() < deadline => Outcome::Failed,
            Err(_) => Outcome::Abandoned,
        };
        result.map_err(|error| error.waited(self.clock.now().since(called)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_call_waits_only_if_the_servers_are_busy() {
        let now = Instant::now();
        let patience = Patience { since: now, duration: OWN_TRY };
        let second_call = |is_busy| {
            let mut turns = Turns { calls: 1, youngest: 1, ..Turns::new(now) };
            assert_eq!(turns.step(1, patience, || is_busy, now), Step::Try);
            let mut turns = Turns { calls: 2, youngest: 2, tries: 1, ..turns };
            turns.step(2, patience, || is_busy, now)
        };
        assert_eq!(second_call(false), Step::Try);
        assert_eq!(second_call(true), Step::WaitUntil(now + FIRST_TAKEOVER));
    }

    #[test]
    fn refusal_postpones_the_own_tries_of_later_calls() {
        let start = Instant::now();
        let patience = Patience { since: start, duration: FIRST_TAKEOVER };
        let refused_at = start + FIRST_TAKEOVER / 2;
        let mut turns = Turns { calls: 3, youngest: 3, tries: 1, ..Turns::new(start) };
        turns.end_try(1, 1, Outcome::Refused, refused_at);
        assert_eq!(turns.step(3, patience, || true, refused_at), Step::Try);
        turns.tries = 1;

        let step = turns.step(2, patience, || true, start + FIRST_TAKEOVER);
        assert_eq!(step, Step::WaitUntil(refused_at + FIRST_TAKEOVER));
    }

    #[test]
    fn group_is_removed_with_its_last_call() {
        let tries = SharedTries::default();
        let group = Group {
            name: Key::new("r"),
            recipe: Recipe::Job,
            is_nested: false,
            needs_headroom: true,
            ttl: OWN_TRY,
        };
        let [first, second] = [(); 2].map(|()| Call::begin(&tries, group.clone()));
        drop(first);
        assert_eq!(tries.0.lock().len(), 1);
        drop(second);
        assert!(tries.0.lock().is_empty());
    }
}
