//! How a lock is acquired: ask all nodes at once, and wait in their queues until a quorum has granted.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};

use super::{
    Quorum,
    claim::Claim,
    tally::{Decision, Tally},
    token::confirm,
    waiting::{Pace, were_cut_off},
};
use crate::{
    alarm::Alarm,
    backoff::Backoff,
    clock::{Moment, due_after},
    error::{AcquireError, FailedAttempt, NodeOutcome},
    lane::Lane,
    node::NodeFailure,
    options::Terms,
    resource::Key,
};

/// A lock that was granted.
#[derive(Debug)]
pub(crate) struct Granted {
    pub(crate) claim: Claim,
    /// From when its validity is counted.
    pub(crate) started: Moment,
    pub(crate) valid_until: Moment,
    /// The nodes' counters did not agree: a second round was needed for the token.
    pub(crate) was_raised: bool,
}

/// Between attempts of one acquisition that fail for another reason than that the lock is held.
const RETRY: Backoff =
    Backoff { first: Duration::from_millis(20), cap: Duration::from_millis(200) };

/// After this time without a quorum of voting nodes, a warning says why.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// Acquires a lock, for at most the wait of its terms.
///
/// Unless it returns `Ok`, what it has set or may still set is released in the background, also when its future is
/// dropped.
pub(crate) async fn acquire(
    quorum: &Arc<Quorum>,
    key: &Key,
    is_fenced: bool,
    terms: &Terms,
) -> Result<Granted, AcquireError> {
    let (called, since) = (quorum.clock.now(), quorum.board.time());
    if terms.wait.is_zero() {
        return Box::pin(attempt(quorum, key, is_fenced, terms, since, Duration::ZERO)).await;
    }
    quorum.courtesy.give_way(key).await;
    let in_line = quorum.lines.enter(key);
    let Ok(_turn) = timeout(terms.wait, in_line.turn()).await else {
        return Err(never_had_its_turn(quorum, called));
    };
    let mut attempts: u32 = 0;
    loop {
        attempts = attempts.saturating_add(1);
        let left = terms.wait.saturating_sub(quorum.clock.now().since(called));
        // Boxed, since it is large: many tasks wait for their turn without it.
        let attempt = Box::pin(attempt(quorum, key, is_fenced, terms, since, left));
        let mut error = match attempt.await {
            Ok(granted) => {
                quorum.is_told_of.store(false, Ordering::Relaxed);
                return Ok(granted);
            }
            Err(error) => error,
        };
        let waited = quorum.clock.now().since(called);
        if let Some(attempt) = error.attempt_mut() {
            (attempt.attempts, attempt.waited) = (attempts, waited);
        }
        let left = terms.wait.saturating_sub(waited);
        if left.is_zero() || !error.is_retryable() {
            return Err(error);
        }
        let too_few_vote = matches!(error, AcquireError::NoQuorum(_)) && waited >= TELL_AFTER;
        let is_news = || too_few_vote && !quorum.is_told_of.swap(true, Ordering::Relaxed);
        if let Some(attempt) = error.attempt_mut().filter(|_| is_news()) {
            tracing::warn!("no lock, since too few nodes vote: {attempt}");
        }
        sleep(RETRY.random_delay(attempts, &quorum.entropy).min(left)).await;
    }
}

/// The error of a task that never had its turn in the line of this process. No node was asked.
fn never_had_its_turn(quorum: &Quorum, called: Moment) -> AcquireError {
    let not_asked = vec![NodeOutcome::Failed(NodeFailure::NotAsked); quorum.lanes.len()];
    AcquireError::Contended(FailedAttempt { attempts: 0, ..quorum.attempt(&not_asked, called) })
}

/// Asks the nodes with a fresh owner id, and decides as early as the votes allow. The queues sort by `since`.
async fn attempt(
    quorum: &Arc<Quorum>,
    key: &Key,
    is_fenced: bool,
    terms: &Terms,
    since: u64,
    wait: Duration,
) -> Result<Granted, AcquireError> {
    // Read before anything is sent: latency may shorten validity, never lengthen it.
    let started = quorum.clock.now();
    let mut claim = Claim::new(quorum, key.clone(), is_fenced, terms, since);
    let mut decision = if wait.is_zero() {
        ask_once(&mut claim, terms).await
    } else {
        queue(&mut claim, terms, wait).await
    };
    let mut was_raised = false;
    if decision == Decision::Granted && is_fenced {
        match confirm(&mut claim, terms).await {
            Some((token, raised)) => {
                claim.set_token(token);
                was_raised = raised;
            }
            None => decision = Decision::NoQuorum,
        }
    }
    let (now, valid_until) = (quorum.clock.now(), claim.votes.quorum_until());
    let counted_from = valid_until.before(claim.votes.valid_for());
    match judge(decision, terms, now, valid_until, counted_from) {
        Ok(()) => Ok(Granted { claim, started: counted_from, valid_until, was_raised }),
        Err(refusal) => Err(error(refusal, &mut claim, terms, started)),
    }
}

/// Asks each node once, and does not wait for another holder.
async fn ask_once(claim: &mut Claim, terms: &Terms) -> Decision {
    claim.ask(0..claim.votes.len(), terms, false);
    let quorum = Arc::clone(claim.quorum());
    let votes = &mut claim.votes;
    let decided = async {
        loop {
            if let Some(decision) = Tally::of(votes.outcomes()).decision() {
                return decision;
            }
            votes.next(|| quorum.clock.now()).await;
        }
    };
    if let Ok(decision) = timeout(terms.node_timeout, decided).await {
        return decision;
    }
    // The lanes answer in time by themselves. The limit is for those that cannot: too busy, or on a runtime that
    // nobody drives.
    votes.give_up(&NodeFailure::Timeout { after: terms.node_timeout });
    Tally::of(votes.outcomes()).decision().unwrap_or(Decision::NoQuorum)
}

/// Waits in the nodes' queues for at most `wait`, and then asks once more.
async fn queue(claim: &mut Claim, terms: &Terms, wait: Duration) -> Decision {
    let quorum = Arc::clone(claim.quorum());
    let (end, mut pace, mut alarm) =
        (due_after(wait), Pace::new(terms, claim.owner()), Alarm::default());
    claim.ask(0..claim.votes.len(), terms, true);
    loop {
        if let Some(decision) = Tally::of(claim.votes.outcomes()).decision_in_time() {
            return decision;
        }
        let (due, again) = pace.next(&claim.votes);
        tokio::select! {
            biased;
            took = claim.votes.next(|| quorum.clock.now()) => {
                pace.answered_after(took);
                claim.ask(were_cut_off(&claim.votes), terms, true);
            }
            again = alarm.until(Some((due.min(end), again))) => {
                // A driver that ends with its runtime never replies to the requests in flight.
                if Instant::now() >= end || quorum.lanes.iter().any(Lane::is_closed) {
                    return ask_once(claim, terms).await;
                }
                pace.asks(again);
                claim.ask(again.places(&claim.votes), terms, true);
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    Contended,
    NoQuorum,
    ValidityUsedUp,
}

/// Whether a decision is a lock: a quorum granted, and something of the validity is left.
fn judge(
    decision: Decision,
    terms: &Terms,
    now: Moment,
    valid_until: Moment,
    counted_from: Moment,
) -> Result<(), Refusal> {
    match decision {
        Decision::Contended => Err(Refusal::Contended),
        Decision::NoQuorum => Err(Refusal::NoQuorum),
        Decision::Granted => {
            let held = now.since(counted_from);
            let may_be_held = terms.max_hold.is_none_or(|max_hold| held < max_hold);
            if now < valid_until && may_be_held { Ok(()) } else { Err(Refusal::ValidityUsedUp) }
        }
    }
}

fn error(refusal: Refusal, claim: &mut Claim, terms: &Terms, started: Moment) -> AcquireError {
    let shut_down = NodeOutcome::Failed(NodeFailure::ShutDown);
    if claim.votes.outcomes().any(|outcome| *outcome == shut_down) {
        let is_shut_down = claim.quorum().is_shut_down.load(Ordering::Relaxed);
        return if is_shut_down { AcquireError::ShutDown } else { AcquireError::RuntimeEnded };
    }
    claim.votes.take();
    let attempt = claim.quorum().attempt(claim.votes.outcomes(), started);
    match refusal {
        Refusal::Contended => AcquireError::Contended(attempt),
        Refusal::NoQuorum => AcquireError::NoQuorum(attempt),
        Refusal::ValidityUsedUp => AcquireError::ValidityUsedUp {
            ttl: terms.ttl,
            elapsed: attempt.waited,
            drift: terms.drift.over(terms.ttl),
            attempt,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::{Defaults, LockOptions};

    #[test]
    fn a_grant_that_came_too_late_is_no_lock() {
        let ttl = Duration::from_secs(1);
        let terms = Defaults::default().terms(LockOptions::new().ttl(ttl)).unwrap();
        let (from, ms) = (Moment::default(), Duration::from_millis);
        let until = from.plus(ms(988));
        let judged = |after| judge(Decision::Granted, &terms, from.plus(ms(after)), until, from);
        assert_eq!(judged(0), Ok(()));
        assert_eq!(judged(987), Ok(()));
        assert_eq!(judged(988), Err(Refusal::ValidityUsedUp));
        assert_eq!(judged(5_000), Err(Refusal::ValidityUsedUp));

        let terms = Terms { max_hold: Some(ms(50)), ..terms };
        let judged = |after| judge(Decision::Granted, &terms, from.plus(ms(after)), until, from);
        assert_eq!(judged(49), Ok(()));
        assert!(judged(50).is_err());
    }
}
