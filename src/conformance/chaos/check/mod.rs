//! The checker: a pure function from a history to its violations.
//!
//! Each rule finds its violations without regard to the faults, and only then looks for an [`Excuse`]
//! among the faults that overlap them. Excused violations are counted, so that a generous excuse shows.

mod excuse;
mod faults;
mod holds;
mod assumptions;
mod exclusion;
mod ledger;
mod tickets;
mod jobs;
mod survival;
mod progress;
mod readiness;
mod floods;
mod conduct;

use std::{
    collections::BTreeMap,
    fmt::{self, Write},
};

use self::faults::Period;
pub use self::{excuse::Excuse, ledger::Audit};
pub(super) use self::{
    faults::Faults,
    holds::{Hold, holds},
    ledger::is_audited,
    progress::{Progress, failed_probes, recovery_limit},
};
use super::history::{ClientId, Entry, Event, History, Id, Micros, SECOND, micros};

/// What must hold in every schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Valid guards do not overlap, except for readers and up to the number of permits.
    Exclusion,
    /// A writer's token exceeds every earlier one, and a reader's those of the earlier writers.
    IncreasingTokens,
    /// The total of the accounts is unchanged, and every acknowledged transfer is stored exactly once.
    /// No transfer is stored during a successful read.
    Ledger,
    /// A release returns `Ok` only if no other client has held the lock in the meantime, apart
    /// from readers beside a reader.
    ReleaseResult,
    /// A call does not return a guard that has expired.
    ValidGrant,
    /// A ticket resumes at most once, and only if no client has held its lock in between.
    TicketResumesOnce,
    /// An occurrence that was recorded does not run again.
    JobRunsOnce,
    TriggerRunsOnce,
    PausedJobDoesNotRun,
    /// Work that was spawned under a guard is told to stop when the guard ends.
    WorkEndsWithGuard,
    HolderSurvives,
    /// A ticket keeps its lock, and is not `Gone`, until it is used or expires.
    TicketSurvives,
    /// A client that can reach a quorum can acquire a free lock.
    FreeLockIsGranted,
    /// Work on a name that no other call has requested is never skipped.
    WorkIsNotSkipped,
    /// A detached lock does not return after another hold of its lock.
    TicketStaysEnded,
    ElectionHasLeader,
    /// Every recipe works again soon after the faults end.
    Recovery,
    /// `is_ready` agrees with the results of acquisitions.
    Readiness,
    /// No call fails with a permanent error, and no client exits early.
    NoPermanentError,
    BoundedRequests,
    /// Locks, pending releases and memory return to their starting level.
    Cleanup,
}

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub rule: Rule,
    pub text: String,
    pub excuse: Option<Excuse>,
    /// The relevant part of the history, and the lock or the client that it concerns.
    pub from: Micros,
    pub to: Micros,
    pub lock: Option<String>,
    pub client: Option<ClientId>,
}

/// Returns the violations in a history, including the excused ones.
pub fn check(history: &History) -> Vec<Finding> {
    let holds = holds(history);
    let facts = Facts {
        history,
        faults: Faults::new(history),
        indices: holds.iter().enumerate().map(|(index, hold)| (hold.id, index)).collect(),
        holds,
        ttl: micros(history.plan.ttl),
    };
    let checks = [
        exclusion::check,
        ledger::check,
        tickets::check,
        jobs::check,
        survival::check,
        progress::check,
        conduct::check,
    ];
    checks.into_iter().flat_map(|check| check(&facts)).collect()
}

struct Facts<'a> {
    history: &'a History,
    faults: Faults,
    /// Sorted by their start.
    holds: Vec<Hold<'a>>,
    indices: BTreeMap<Id, usize>,
    ttl: Micros,
}

impl Facts<'_> {
    fn hold(&self, id: Id) -> Option<&Hold<'_>> {
        self.indices.get(&id).map(|index| &self.holds[*index])
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.history.entries.iter()
    }
}

impl Finding {
    fn new(rule: Rule, period: Period, text: String) -> Self {
        let Period { from, to } = period;
        Self { rule, text, excuse: None, from, to, lock: None, client: None }
    }

    fn of_lock(self, lock: &str) -> Self {
        Self { lock: Some(lock.to_owned()), ..self }
    }

    fn of_client(self, client: ClientId) -> Self {
        Self { client: Some(client), ..self }
    }

    fn unless(self, excuse: Option<Excuse>) -> Self {
        Self { excuse, ..self }
    }

    /// Formats the history up to the violation, one entry per line. It shows all background
    /// entries, such as faults, and the latest entries about the violation's lock or client.
    pub fn excerpt(&self, history: &History) -> String {
        const MAX_SUBJECT_LINES: usize = 40;
        let holds = holds(history);

        // Goes backwards, so that the limit drops the oldest entries.
        let mut shown = Vec::new();
        let mut subject_lines = 0;
        for entry in history.entries.iter().rev().filter(|entry| entry.at <= self.to) {
            if is_background(entry) {
                shown.push(entry);
            } else if subject_lines < MAX_SUBJECT_LINES
                && entry.at >= self.from
                && self.concerns(entry, &holds)
            {
                shown.push(entry);
                subject_lines += 1;
            }
        }

        let mut text = String::new();
        for Entry { at, client, event } in shown.into_iter().rev() {
            writeln!(text, "{:>9} client {client}: {event:?}", seconds(*at)).ok();
        }
        text
    }

    /// Whether the entry is about this finding's lock or, if it has none, about its client.
    fn concerns(&self, entry: &Entry, holds: &[Hold<'_>]) -> bool {
        if let Some(id) = entry.event.hold() {
            holds.iter().any(|hold| hold.id == id && Some(hold.lock) == self.lock.as_deref())
        } else if matches!(entry.event, Event::Stalled { .. }) {
            true
        } else if self.lock.is_some() {
            entry.event.is_command()
        } else {
            self.client.is_none_or(|client| client == entry.client)
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}: {}", self.rule, seconds(self.to), self.text)
    }
}

/// Whether every excerpt shows the entry: a step of the runner, a fault, or a client's start or stop.
fn is_background(entry: &Entry) -> bool {
    let is_runner_step =
        entry.client == 0 && !matches!(entry.event, Event::Requests(_) | Event::Audited(_));
    is_runner_step
        || matches!(
            entry.event,
            Event::FaultBegan { .. }
                | Event::FaultEnded { .. }
                | Event::Started { .. }
                | Event::Stopping
        )
}

fn seconds(time: Micros) -> String {
    format!("{}.{:03} s", time / SECOND, time % SECOND / 1_000)
}
