//! Checks that a ticket keeps its lock, and resumes at most once.

use super::{
    super::{
        fault::Effect,
        history::{ClientId, Entry, Event, Id, Micros, Outcome, micros},
        plan::Setting,
    },
    Excuse, Facts, Finding, Hold, Rule,
    assumptions::broken_during,
    faults::{Period, Span},
};

struct Ticket<'a> {
    /// The hold that was detached.
    hold: &'a Hold<'a>,
    issued: Micros,
    until: Micros,
    attempts: Vec<Attempt<'a>>,
}

struct Attempt<'a> {
    client: ClientId,
    from: Micros,
    /// `None` if the client was killed or stopped during the call.
    end: Option<Return<'a>>,
}

#[derive(Clone, Copy)]
struct Return<'a> {
    at: Micros,
    outcome: &'a Outcome,
    hold: Option<Id>,
}

impl Attempt<'_> {
    /// An attempt that was cancelled or cut short can have used the ticket too.
    fn may_have_used_the_ticket(&self) -> bool {
        self.end.is_none_or(|end| matches!(end.outcome, Outcome::Ok | Outcome::Cancelled))
    }

    /// Whether the call has returned, and its client may have had to undo it on the nodes.
    fn may_need_an_undo(&self, ttl: Micros) -> bool {
        let Some(end) = self.end else { return false };
        // A call that returns `Gone` can have retried for a long time first.
        let may_have_retried = end.at > self.from + ttl / 2;
        *end.outcome != Outcome::Gone || may_have_retried
    }

    /// Returns the hold that the call returned, if it succeeded.
    fn resumed_as(&self) -> Option<Id> {
        self.end?.hold
    }

    /// Returns when the call returned `Gone`, if it did.
    fn gone_at(&self) -> Option<Micros> {
        let end = self.end?;
        (*end.outcome == Outcome::Gone).then_some(end.at)
    }

    fn is_rejected(&self) -> bool {
        self.end.is_some_and(|end| matches!(end.outcome, Outcome::Rejected(_)))
    }
}

pub(super) fn check(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for ticket in tickets(facts) {
        findings.extend(ticket.reuse(facts));
        findings.extend(ticket.early_end(facts));
    }
    findings.extend(facts.entries().filter_map(|entry| revival(facts, entry)));
    findings
}

/// Finds a lock that is detached although its latest holder did not detach it.
fn revival(facts: &Facts<'_>, entry: &Entry) -> Option<Finding> {
    let Event::FoundDetached { lock, since } = &entry.event else { return None };
    let latest = facts
        .holds
        .iter()
        .rfind(|hold| hold.lock == lock && hold.granted_at <= entry.at && hold.was_ever_valid())?;

    // A read that began before the grant can have found an earlier ticket.
    if latest.granted_at >= *since {
        return None;
    }
    let detaching = Event::Detaching { hold: latest.id };
    let was_detached = facts.entries().any(|other| other.event == detaching);
    if was_detached {
        return None;
    }

    let ticket_lifetime = facts.ttl * 2;
    let period = Period::new(latest.requested_at.saturating_sub(ticket_lifetime), entry.at);
    let faults = &facts.faults;
    let may_return = faults.any(Effect::RevivedTickets, period)
        || faults.leave_no_quorum(faults.during(Effect::LostLocks, period));
    let excuse = broken_during(facts, lock, period).or(may_return.then_some(Excuse::RevivedTicket));

    let text = format!("a detached lock returned after {:?} had held the lock", latest.id);
    Some(Finding::new(Rule::TicketStaysEnded, period, text).of_lock(lock).unless(excuse))
}

/// Returns the tickets in the order of their issue, each with the attempts to resume it.
fn tickets<'a>(facts: &'a Facts<'a>) -> Vec<Ticket<'a>> {
    let mut tickets: Vec<Ticket<'a>> = Vec::new();
    for entry in facts.entries() {
        let at = entry.at;
        let client = entry.client;

        if let Event::Detached { hold, until, .. } = entry.event {
            let Some(hold) = facts.hold(hold) else { continue };
            tickets.push(Ticket { hold, issued: at, until, attempts: Vec::new() });
        } else if let Event::Resuming { ticket: id } = entry.event {
            let Some(ticket) = latest_ticket(&mut tickets, id) else { continue };
            ticket.attempts.push(Attempt { client, from: at, end: None });
        } else if let Event::Resumed { ticket: id, hold, outcome } = &entry.event {
            let Some(ticket) = latest_ticket(&mut tickets, *id) else { continue };
            // Of a client's concurrent attempts, ending the earliest keeps their union intact.
            for attempt in &mut ticket.attempts {
                if attempt.client == client && attempt.end.is_none() {
                    attempt.end = Some(Return { at, outcome, hold: *hold });
                    break;
                }
            }
        }
    }
    tickets
}

fn latest_ticket<'t, 'a>(tickets: &'t mut [Ticket<'a>], hold: Id) -> Option<&'t mut Ticket<'a>> {
    tickets.iter_mut().rfind(|ticket| ticket.hold.id == hold)
}

impl Ticket<'_> {
    /// Returns the first valid hold of the lock after the detached one.
    fn successor<'a>(&self, facts: &'a Facts<'a>) -> Option<&'a Hold<'a>> {
        let later = facts.holds.iter().skip_while(|hold| hold.id != self.hold.id).skip(1);
        later.filter(|hold| hold.was_ever_valid()).find(|hold| hold.lock == self.hold.lock)
    }

    /// Finds a `resume` that succeeded although the ticket was used, or another client held the lock.
    fn reuse(&self, facts: &Facts<'_>) -> Option<Finding> {
        // Only the next hold of the lock may come from the ticket.
        let successor = self.successor(facts)?;
        let late = self
            .attempts
            .iter()
            .filter_map(|attempt| facts.hold(attempt.resumed_as()?))
            .find(|hold| hold.was_ever_valid() && hold.id != successor.id)?;

        let period = Period::new(self.hold.requested_at, late.granted_at);
        let may_return = facts
            .faults
            .during(Effect::RevivedTickets, period)
            .any(|span| self.is_exposed_to(span));
        let excuse =
            broken_during(facts, late.lock, period).or(may_return.then_some(Excuse::RevivedTicket));

        let text = format!(
            "the ticket of {:?} resumed as {:?} after {:?} had held the lock",
            self.hold.id, late.id, successor.id
        );
        Some(Finding::new(Rule::TicketResumesOnce, period, text).of_lock(late.lock).unless(excuse))
    }

    /// Whether the quarantined nodes, and those that missed the ticket, leave no quorum.
    fn has_lost_its_quorum(&self, facts: &Facts<'_>, at: Micros) -> bool {
        let faults = &facts.faults;
        let client = self.hold.client();

        // A quarantine that had ended before the lock was detached cannot affect the ticket.
        let since_detach = Period::new(self.hold.work_ended, at);
        let quarantines: Vec<_> = faults
            .outages(since_detach)
            .filter(|span| span.fault.has(Effect::Quarantine))
            .collect();
        if quarantines.is_empty() {
            return false;
        }

        // `outages` includes the recovery. The fault itself must also overlap the time since the request.
        let since_request = Period::new(self.hold.requested_at, at);
        if !faults.any(Effect::Quarantine, since_request) {
            return false;
        }

        // A rival's key keeps the ticket off a node for one TTL. A killed rival can have left its key
        // on any node.
        let ttl_before_issue = Period::new(self.issued.saturating_sub(facts.ttl), self.issued);
        if faults.has_killed_rival(client, ttl_before_issue) {
            return true;
        }

        let request_to_issue = Period::new(self.hold.requested_at, self.issued);
        let mut missing_ticket_causes = quarantines;
        missing_ticket_causes.extend(faults.stalled_rivals(client, ttl_before_issue));
        missing_ticket_causes.extend(faults.absences(client, request_to_issue));
        faults.leave_no_quorum(missing_ticket_causes.into_iter())
    }

    /// Whether the fault affects the client that issued the ticket, or one that tried to resume it.
    fn is_exposed_to(&self, span: &Span) -> bool {
        span.affects(self.hold.client())
            || self.attempts.iter().any(|attempt| span.affects(attempt.client))
    }

    /// Finds a `Gone`, or another client's grant, while the ticket was unused and had not expired.
    fn early_end(&self, facts: &Facts<'_>) -> Option<Finding> {
        // The ticket had ended by the first `Gone` or the next grant, whichever came first.
        let first_gone_at = self.attempts.iter().filter_map(Attempt::gone_at).min();
        let next_granted_at = self.successor(facts).map(|hold| hold.granted_at);
        let end = [first_gone_at, next_granted_at].into_iter().flatten().min()?;

        let is_early = (self.issued..self.until).contains(&end);
        if !is_early || self.attempts_until(end).any(Attempt::may_have_used_the_ticket) {
            return None;
        }

        let text = format!("the unused ticket of {:?} ended before its time", self.hold.id);
        let period = Period::new(self.hold.requested_at, end);
        let finding = Finding::new(Rule::TicketSurvives, period, text);
        Some(finding.of_lock(self.hold.lock).unless(self.excuse_early_end(facts, end)))
    }

    fn excuse_early_end(&self, facts: &Facts<'_>, end: Micros) -> Option<Excuse> {
        let since_request = Period::new(self.hold.requested_at, end);
        if let Some(excuse) = broken_during(facts, self.hold.lock, since_request) {
            return Some(excuse);
        }
        if self.has_lost_its_quorum(facts, end) {
            return Some(Excuse::Quarantine);
        }

        for attempt in self.attempts_until(end) {
            if attempt.may_need_an_undo(facts.ttl) && is_undo_delayed(facts, attempt, end) {
                return Some(Excuse::UndoneTooLate);
            }
        }

        let has_narrow_acl = facts.history.plan.setting == Setting::NarrowAcl;
        let is_rejected = self.attempts_until(end).any(Attempt::is_rejected);
        (has_narrow_acl && is_rejected).then_some(Excuse::NarrowAcl)
    }

    fn attempts_until(&self, at: Micros) -> impl Iterator<Item = &Attempt<'_>> {
        self.attempts.iter().filter(move |attempt| attempt.from <= at)
    }
}

/// Whether the attempt's client had no quorum for most of the TTL in which it must undo the call.
fn is_undo_delayed(facts: &Facts<'_>, attempt: &Attempt<'_>, at: Micros) -> bool {
    let period = Period::new(attempt.from, at);
    let absences: Vec<_> = facts.faults.absences(attempt.client, period).collect();
    let reconnection = micros(facts.history.profile.reconnection);
    facts.faults.time_without_quorum(&absences, reconnection, period) > facts.ttl / 2
}
