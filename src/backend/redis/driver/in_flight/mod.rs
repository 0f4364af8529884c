//! What was sent to the node and is not answered.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use tokio::time::Instant;

use super::{
    Permit, ReplyTo,
    batch::{Command, Outbox, Queued},
    unanswered::Unanswered,
};
use crate::{
    backend::redis::protocol::{Ballot, Link, Operation},
    runtime::{clock::due_after, future_set::FutureSet},
    types::{
        node::{Answer, NodeFailure, Outcome},
        owner_id::OwnerId,
    },
};

/// If this many calls are on their way to a node, several tasks are at work, and more will ask in a moment.
const MANY: usize = 4;
/// One task has so many calls unanswered: a release, and the vote of a node that was not needed.
const FEW: usize = 2;
/// How long batching is suspended after an ACL or a slot migration has blocked a batch.
const UNBATCHED_FOR: Duration = Duration::from_secs(5);

/// Something sent to the node and not answered.
pub(super) enum Call {
    LockRequest(LockRequest),
    Release { owner: OwnerId, limits: Limits },
    Probe { limits: Limits },
}

/// How long a release or a probe may take.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// Then it is still waited for, but the node is suspected.
    pub(super) overdue_from: Instant,
    /// Then its answer is not waited for any more.
    pub(super) until: Instant,
}

pub(super) struct LockRequest {
    pub(super) operation: Operation,
    /// What it was asked with, if it is a grant.
    pub(super) epoch: Option<Arc<Ballot>>,
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
    /// When the node counts as unresponsive, if that is before the deadline.
    pub(super) overdue: Option<Instant>,
    pub(super) reply_to: ReplyTo,
    pub(super) permit: Permit,
    /// Its owner's release was answered before it: sent again, it would run after that.
    pub(super) disowned: bool,
    /// It was sent on a connection that was lost before the answer.
    pub(super) may_have_run: bool,
}

impl LockRequest {
    /// The owner and the number of the question, if the owner waits for the lock.
    pub(super) fn waits(&self) -> Option<(OwnerId, u32)> {
        let Operation::Acquire { owner, number: number @ 1.., .. } = self.operation else {
            return None;
        };
        Some((owner, number))
    }

    /// Returns the permit first, so that the asker finds room for its next vote.
    pub(super) fn answer(self, outcome: Outcome) {
        drop(self.permit);
        self.reply_to.send(match outcome {
            Err(failure) if self.may_have_run && !failure.may_have_run() => {
                Err(NodeFailure::Disconnected { cause: failure.to_string() })
            }
            outcome => outcome,
        });
    }
}

impl Call {
    fn is_release(&self) -> bool {
        matches!(self, Self::Release { .. })
    }

    fn epoch(&self) -> Option<Arc<Ballot>> {
        match self {
            Self::LockRequest(request) => request.epoch.clone(),
            Self::Release { .. } | Self::Probe { .. } => None,
        }
    }

    fn until(&self) -> Instant {
        match self {
            Self::LockRequest(request) => request.deadline,
            Self::Release { limits, .. } | Self::Probe { limits } => limits.until,
        }
    }

    fn overdue_from(&self) -> Option<Instant> {
        match self {
            Self::LockRequest(request) => request.overdue,
            Self::Release { limits, .. } | Self::Probe { limits } => Some(limits.overdue_from),
        }
    }
}

/// What came of one command.
enum Received {
    /// The task has reported by itself.
    Detached,
    Single(u64, Outcome),
    Batch(Vec<u64>, Result<Vec<Outcome>, NodeFailure>),
}

/// What came of one call.
pub(super) enum CallEnd {
    Outcome(Outcome),
    /// The node refused a whole command, maybe because of another operation in it. Ask again.
    BatchRefused,
}

/// All calls of one lane. Those of a lost connection have to be taken out before the next is used.
#[derive(Default)]
pub(super) struct Calls {
    unanswered: Unanswered<Call>,
    outbox: Outbox,
    answers: FutureSet<Received>,
    /// What came and has not been read.
    received: VecDeque<(u64, CallEnd)>,
    /// No call is overdue before this time. Most calls are answered by then, so looking through the rest costs less
    /// than keeping all sorted.
    overdue: Option<Instant>,
    /// No call ends before this, in the same way.
    ends: Option<Instant>,
    /// Set when the server has refused a batch because of one of its keys.
    unbatched_until: Option<Instant>,
    /// How many of the unanswered calls are releases.
    releases: usize,
    /// When something was last sent, it went alone, and hardly anything else was unanswered.
    has_few_callers: bool,
}

impl Calls {
    pub(super) fn releases(&self) -> usize {
        self.releases
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unanswered.len() == 0
    }

    /// Puts a call where [`flush`](Self::flush) finds it.
    pub(super) fn send(&mut self, call: Call, operation: Operation) {
        let epoch = call.epoch();
        self.overdue = earliest([self.overdue, call.overdue_from()]);
        self.ends = earliest([self.ends, Some(call.until())]);
        self.releases = self.releases.saturating_add(call.is_release().into());
        let id = self.unanswered.put(call);
        self.outbox.put(Queued { id, operation, epoch });
    }

    /// Whether other tasks should get a turn before this is sent: they may ask for something, too.
    pub(super) fn should_yield(&self) -> bool {
        let sent = self.unanswered.len().saturating_sub(self.outbox.len());
        self.outbox.len() > 0 && (sent >= MANY || !self.has_few_callers)
    }

    /// Sends what was put here.
    ///
    /// The futures are polled in the order in which they were pushed, and each is put on the wire by
    /// its first poll: so the calls of one link run in the order in which they were sent.
    ///
    /// `none` is what is sent with all but votes while the node may not vote.
    pub(super) fn flush<L: Link>(&mut self, link: &L, epoch: Option<&Arc<Ballot>>, none: &Ballot) {
        self.unbatched_until.take_if(|until| *until <= Instant::now());
        let max_count = if self.unbatched_until.is_some() { 1 } else { link.most_together() };
        while let Some(batch) = self.outbox.take(max_count, epoch) {
            self.has_few_callers =
                matches!(batch, Command::Single(_)) && self.unanswered.len() <= FEW;
            match batch {
                Command::Batch(batch, epoch) => self.send_batch(link, batch, epoch),
                Command::Single(Queued { id, operation, epoch: own }) => {
                    let with = own.as_ref().or(epoch).map_or(none, |epoch| epoch);
                    let answer = link.call(&operation, with);
                    // Not an async block: it would have room for the future twice, before and while it is
                    // awaited.
                    self.answers.push(answer.map(move |outcome| Received::Single(id, outcome)));
                }
            }
        }
    }

    fn send_batch<L: Link>(&mut self, link: &L, batch: Vec<Queued>, epoch: &Arc<Ballot>) {
        let (ids, operations) =
            batch.into_iter().map(|queued| (queued.id, queued.operation)).unzip();
        let answers = link.call_together(operations, epoch);
        self.answers.push(answers.map(move |outcomes| Received::Batch(ids, outcomes)));
    }

    /// A number that no call of this lane has had before: what a probe sends to get it back.
    pub(super) fn nonce(&self) -> u64 {
        self.unanswered.next_number()
    }

    /// Waits for the next answer; for ever while there is nothing to wait for. Cancel safe.
    pub(super) async fn answered(&mut self) -> (Call, CallEnd) {
        loop {
            while let Some((id, end)) = self.received.pop_front() {
                if let Some(call) = self.unanswered.remove(id) {
                    self.releases = self.releases.saturating_sub(call.is_release().into());
                    self.disown_before(id, &call);
                    return (call, end);
                }
                // The call has timed out, but its reply shows that the connection is broken for the others too.
                if matches!(end, CallEnd::Outcome(Err(NodeFailure::Disconnected { .. }))) {
                    self.received
                        .extend(self.unanswered.numbered().next().map(|(oldest, _)| (oldest, end)));
                }
            }
            match self.answers.next().await {
                Received::Single(id, outcome) => {
                    self.received.push_back((id, CallEnd::Outcome(outcome)));
                }
                Received::Batch(ids, Ok(outcomes)) => {
                    self.received
                        .extend(ids.into_iter().zip(outcomes.into_iter().map(CallEnd::Outcome)));
                }
                Received::Batch(ids, Err(failure)) => {
                    // Before it did anything, the server looked at the keys of all.
                    let is_for_a_key = failure.is_refused_for_keys();
                    if is_for_a_key {
                        self.unbatched_until = Some(due_after(UNBATCHED_FOR));
                    }
                    let response = || {
                        if is_for_a_key {
                            CallEnd::BatchRefused
                        } else {
                            CallEnd::Outcome(Err(failure.clone()))
                        }
                    };
                    self.received.extend(ids.into_iter().map(|id| (id, response())));
                }
                Received::Detached => {}
            }
        }
    }

    /// Runs something beside the calls, which tells of its end by itself.
    pub(super) fn run(&mut self, requested: impl Future<Output = ()> + Send + 'static) {
        self.answers.push(requested.map(|()| Received::Detached));
    }

    /// Whether a vote for this owner is unanswered.
    pub(super) fn has_request(&self, owner: OwnerId) -> bool {
        let is_of = |call: &Call| matches!(call, Call::LockRequest(request) if request.operation.owner() == Some(owner));
        self.unanswered.iter().any(is_of)
    }

    /// Marks what an owner asked before this call and is still unanswered. If it was sent again, it would run after the
    /// call: behind a release any vote takes the lock again, and behind a vote a question offers it.
    fn disown_before(&mut self, id: u64, call: &Call) {
        let (owner, is_release) = match call {
            Call::Release { owner, .. } => (Some(*owner), true),
            Call::LockRequest(request) => (request.operation.owner(), false),
            Call::Probe { .. } => return,
        };
        for earlier in self.unanswered.before(id) {
            if let Call::LockRequest(request) = earlier {
                let is_superseded = is_release || request.waits().is_some();
                request.disowned |= is_superseded && request.operation.owner() == owner;
            }
        }
    }

    /// Whether there are answers to read before anything is sent. Answers to calls that have ended do not count.
    pub(super) fn has_answers(&self) -> bool {
        self.received.iter().any(|(id, _)| self.unanswered.contains(*id))
    }

    /// When to see whether a call is overdue.
    pub(super) fn overdue_at(&self) -> Option<Instant> {
        self.overdue
    }

    /// Whether a call has been unanswered for strangely long by now.
    pub(super) fn is_overdue(&mut self, now: Instant) -> bool {
        self.overdue = earliest(self.unanswered.iter().map(Call::overdue_from));
        self.overdue.is_some_and(|overdue| overdue <= now)
    }

    /// When to see which calls have had their time.
    pub(super) fn ends_at(&self) -> Option<Instant> {
        self.ends
    }

    /// Takes out the calls that have had their time by now.
    pub(super) fn end(&mut self, now: Instant) -> Vec<Call> {
        let ended = self.unanswered.remove_if(|call| call.until() <= now);
        self.releases = self.unanswered.iter().filter(|call| call.is_release()).count();
        self.ends = earliest(self.unanswered.iter().map(|call| Some(call.until())));
        ended
    }

    pub(super) fn is_probing(&self) -> bool {
        self.unanswered.iter().any(|call| matches!(call, Call::Probe { .. }))
    }

    /// Detaches the outstanding replies, before [`take`](Self::take). The future reports each background extension that
    /// still succeeds, in addition to the outcome of its call. It ends when replies no longer match their requests.
    pub(super) fn late_renewals(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let extension = |(id, call): (u64, &Call)| {
            let Call::LockRequest(request) = call else { return None };
            let is_extension: bool = request.permit.is_renewal() && !request.operation.is_grant();
            is_extension.then(|| (id, (request.deadline, request.reply_to.clone())))
        };
        let mut open: BTreeMap<u64, (Instant, ReplyTo)> =
            self.unanswered.numbered().filter_map(extension).collect();
        let mut answers: FutureSet<Received> = std::mem::take(&mut self.answers);
        async move {
            while !open.is_empty() {
                let replies: Vec<(u64, Outcome)> = match answers.next().await {
                    Received::Single(_, Err(NodeFailure::Disconnected { .. }))
                    | Received::Batch(_, Err(_)) => return,
                    Received::Single(id, outcome) => vec![(id, outcome)],
                    Received::Batch(ids, Ok(outcomes)) => ids.into_iter().zip(outcomes).collect(),
                    Received::Detached => continue,
                };
                for (id, outcome) in replies {
                    let Some((deadline, reply_to)) = open.remove(&id) else { continue };
                    if outcome == Ok(Answer::Done) && Instant::now() < deadline {
                        reply_to.send(outcome);
                    }
                }
            }
        }
    }

    /// Takes out all calls: their connection is gone, and no answer will come.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Call> + use<> {
        self.outbox.clear();
        self.received.clear();
        self.answers = FutureSet::default();
        (self.overdue, self.ends) = (None, None);
        (self.unbatched_until, self.releases) = (None, 0);
        self.unanswered.take()
    }
}

fn earliest(times: impl IntoIterator<Item = Option<Instant>>) -> Option<Instant> {
    times.into_iter().flatten().min()
}

#[cfg(test)]
mod tests;
