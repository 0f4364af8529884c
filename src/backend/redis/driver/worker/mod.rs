//! The task behind a lane: a state machine over the connection, the queue and the answers.

mod link;
mod releases;
mod status;
mod requests;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};

use self::requests::Yes;
use super::{
    Common, Request,
    admission::{Candidacy, Step},
    connection::{Change, Connection},
    in_flight::{Call, CallEnd, Calls, Limits, Vote},
    pending_releases::Ledger,
    waiters::Queue,
};
use crate::{
    backend::{
        metrics,
        redis::protocol::{Link, LinkId, News, Node, Operation},
        status::{NodeState, Shown},
    },
    runtime::{
        backoff::Backoff, clock::due_after, future_set::Awaited, spawn::let_others_run,
        timer::Alarm,
    },
    types::{
        node::{NodeFailure, Outcome},
        owner_id::OwnerId,
    },
};

/// How long a silent connection is kept before it is given up for a new one.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often a silent connection is asked for a sign of life. More than once, because a reply that got
/// lost on the way shows only when the next one comes.
const PROBE: Duration = Duration::from_millis(250);
/// How long after a passing error (loading, busy) a release is tried again.
const RETRY_RELEASE: Duration = Duration::from_millis(500);
/// How long a lane lives on for what it owes, once nobody can use it any more.
const DRAIN: Duration = Duration::from_secs(2);
/// Between attempts to connect. Short: a node that is back has keys to be rid of.
const RECONNECT: Backoff =
    Backoff { first: Duration::from_millis(50), cap: Duration::from_millis(400) };

enum Event<L> {
    Answered(Call, CallEnd),
    Connection(Change<L>),
    Requested(Option<Request>),
    Candidacy(Step),
    /// A vote was answered.
    Confirmed,
    Due(Due),
}

/// What there is to do at some time.
#[derive(Clone, Copy)]
enum Due {
    RetryReleases,
    ProbeAgain,
    Overdue,
    CallEnds,
    LookAgain,
    HeldBackTooLong,
    End,
}

struct Ending {
    deadline: Instant,
    undelivered: Vec<oneshot::Sender<usize>>,
}

/// Whether a node is still the master.
type Confirmation = BoxFuture<'static, Result<(), NodeFailure>>;

pub(super) struct Worker<N: Node> {
    node: Arc<N>,
    queue: mpsc::UnboundedReceiver<Request>,
    queue_open: bool,
    common: Common,
    show: watch::Sender<Shown>,
    ledger: Ledger,
    connection: Connection<N::Link>,
    /// Links that were lost: the next one has what is left of them closed unread.
    stale: Vec<LinkId>,
    /// Connections that failed or were lost since the node last answered.
    failures: u32,
    /// The last attempt to connect has failed.
    is_away: bool,
    calls: Calls,
    candidacy: Candidacy,
    /// Votes that wait for the end of a look.
    held_back: Vec<Vote>,
    queued: Queue,
    /// What waits for the next question whether the node is still the master.
    unconfirmed: Option<(Confirmation, Vec<Yes>)>,
    confirming: Awaited<()>,
    /// Receives late renewal replies on a connection that is being replaced.
    retired: Awaited<()>,
    /// Owners whose question may still sit in the buffer of a lost connection. The node could read it late, and hand
    /// on a lock that the owner has by then.
    doubtful: BTreeSet<OwnerId>,
    retry_releases: Option<Instant>,
    alarm: Alarm,
    warned_of_replicas: bool,
    ending: Option<Ending>,
}

impl<N: Node> Worker<N> {
    pub(super) fn new(
        node: Arc<N>,
        queue: mpsc::UnboundedReceiver<Request>,
        common: Common,
        show: watch::Sender<Shown>,
        owed: Arc<AtomicUsize>,
        candidacy: Candidacy,
    ) -> Self {
        let cause = NodeFailure::Unreachable { cause: "not connected yet".to_owned() };
        Self {
            connection: Connection::attempt(&node, Vec::new(), Duration::ZERO, cause),
            node,
            queue,
            queue_open: true,
            common,
            show,
            ledger: Ledger::new(owed),
            stale: Vec::new(),
            failures: 0,
            is_away: true,
            calls: Calls::default(),
            candidacy,
            held_back: Vec::new(),
            queued: Queue::default(),
            unconfirmed: None,
            confirming: Awaited::default(),
            retired: Awaited::default(),
            doubtful: BTreeSet::new(),
            retry_releases: None,
            alarm: Alarm::default(),
            warned_of_replicas: false,
            ending: None,
        }
    }

    pub(super) async fn run(mut self) {
        while !self.finished() {
            match self.next_event().await {
                Event::Answered(call, CallEnd::Outcome(outcome)) => self.answered(call, outcome),
                Event::Answered(call, CallEnd::RefusedTogether) => self.ask_again(call),
                Event::Connection(Change::Connected(Ok(link))) => self.connected(link),
                Event::Connection(Change::Connected(Err(failure))) => {
                    self.is_away = true;
                    self.not_connected(failure);
                }
                Event::Connection(Change::News(News::Closed(cause))) => self.lose_link(&cause),
                Event::Connection(Change::News(News::HandedOver(lock))) => self.handed_over(lock),
                Event::Confirmed => {}
                Event::Requested(Some(request)) => {
                    self.requested(request);
                    self.requested_by_now();
                }
                Event::Requested(None) => {
                    self.queue_open = false;
                    self.begin_ending();
                }
                Event::Candidacy(step) => self.proceed(step),
                Event::Due(Due::RetryReleases) => {
                    self.retry_releases = None;
                    self.ledger.send_again();
                    self.send_releases();
                }
                Event::Due(Due::ProbeAgain) => self.probe_again(),
                Event::Due(Due::Overdue) => self.suspect_if_overdue(),
                Event::Due(Due::CallEnds) => self.end_calls(),
                Event::Due(Due::LookAgain) => self.look(),
                Event::Due(Due::HeldBackTooLong) => self.end_held_back(),
                Event::Due(Due::End) => break,
            }
        }
        self.end().await;
    }

    async fn next_event(&mut self) -> Event<N::Link> {
        self.flush().await;
        let next = self.next_due();
        tokio::select! {
            // The order makes a run repeatable. Answers come first and make room for requests. Timers come before
            // requests, so that a new request finds a silent node marked as silent.
            biased;
            (call, end) = self.calls.answered() => Event::Answered(call, end),
            change = self.connection.changed() => Event::Connection(change),
            () = self.confirming.next() => Event::Confirmed,
            () = self.retired.next(), if !self.retired.is_empty() => Event::Confirmed,
            due = self.alarm.until(next) => Event::Due(due),
            request = self.queue.recv(), if self.queue_open => Event::Requested(request),
            step = self.candidacy.next() => Event::Candidacy(step),
        }
    }

    /// Sends what is to be sent, once all answers have been read that are there.
    async fn flush(&mut self) {
        if self.calls.has_answers() {
            return;
        }
        self.confirm();
        if self.most_together() > 1 && self.calls.has_company() {
            // Many tasks are at work. Those that can run now may ask for something first.
            let_others_run().await;
            self.requested_by_now();
        }
        if let Connection::Open { link, .. } = &self.connection {
            self.calls.flush(link, self.candidacy.ballot(), self.candidacy.none());
        }
    }

    /// What there is to do first, and when.
    fn next_due(&mut self) -> Option<(Instant, Due)> {
        let probe_again = self.connection.probe_again_at();
        // A node that is known to be silent is not suspected again.
        let overdue = self.calls.overdue_at().filter(|_| probe_again.is_none());
        let look_overdue = self.candidacy.overdue_at(self.common.silence);
        let look_overdue = look_overdue.filter(|_| probe_again.is_none());
        let is_open = matches!(self.connection, Connection::Open { .. });
        let all = [
            (self.retry_releases, Due::RetryReleases),
            (probe_again, Due::ProbeAgain),
            (overdue, Due::Overdue),
            (look_overdue, Due::Overdue),
            (self.calls.ends_at(), Due::CallEnds),
            (self.candidacy.look_again_at().filter(|_| is_open), Due::LookAgain),
            (self.held_back_until(), Due::HeldBackTooLong),
            (self.ending.as_ref().map(|ending| ending.deadline), Due::End),
        ];
        // This runs at each turn, and iterator adapters take twice as long.
        let mut next: Option<(Instant, Due)> = None;
        for (at, due) in all {
            if let Some(at) = at {
                next = next.filter(|(first, _)| *first <= at).or(Some((at, due)));
            }
        }
        next
    }

    fn finished(&self) -> bool {
        let confirmed = self.unconfirmed.is_none() && self.confirming.is_empty();
        let answered = self.calls.is_empty() && self.held_back.is_empty() && confirmed;
        let idle = answered && self.ledger.len() == 0;
        self.ending.is_some() && !self.queue_open && idle
    }

    fn begin_ending(&mut self) -> &mut Ending {
        // What is queued is still served; nothing new comes in, and nobody waits any more.
        self.queue.close();
        drop(self.queued.end(&NodeFailure::ShutDown));
        self.ending
            .get_or_insert_with(|| Ending { deadline: due_after(DRAIN), undelivered: Vec::new() })
    }

    async fn end(mut self) {
        // The process may have stood still. Requests that it has not read yet are answered, too.
        while let Ok(request) = self.queue.try_recv() {
            self.requested(request);
        }
        let undelivered = self.ledger.len();
        if undelivered > 0 {
            tracing::warn!(node = %self.node.name(), undelivered, "ended before the node answered");
        }
        let ended = NodeFailure::Disconnected { cause: "shut down".to_owned() };
        self.take_back_all_calls(&ended);
        self.answer_held_back(&ended);
        while !self.confirming.is_empty() || self.unconfirmed.is_some() {
            self.confirm();
            self.confirming.next().await;
        }
        if let Connection::Open { link, .. } = self.connection {
            link.close().await;
        }
        metrics::node(self.node.name().as_str(), &self.show.borrow().state, &NodeState::ShutDown);
        let shown = self.show.borrow().then(&NodeState::ShutDown, self.candidacy.replicas(), false);
        shown.map(|shown| self.show.send_replace(shown));
        for waiting in self.ending.into_iter().flat_map(|ending| ending.undelivered) {
            // Whoever asked may be gone.
            waiting.send(undelivered).ok();
        }
    }

    // Requests.

    fn most_together(&self) -> usize {
        match &self.connection {
            Connection::Open { link, .. } => link.most_together(),
            Connection::Trying { .. } => 1,
        }
    }

    /// What has come by now, as far as it may go together.
    fn requested_by_now(&mut self) {
        for _ in 1..self.most_together() {
            let Ok(request) = self.queue.try_recv() else { return };
            self.requested(request);
        }
    }

    fn requested(&mut self, request: Request) {
        match request {
            Request::Vote { operation, timeout, deadline, reply_to, permit } => {
                self.vote(Vote {
                    operation,
                    ballot: None,
                    timeout,
                    deadline,
                    overdue: None,
                    reply_to,
                    permit,
                    disowned: false,
                    may_have_run: false,
                });
            }
            Request::Release { release, reply_to } => {
                let owner = release.owner;
                self.forget_held_back(owner);
                self.queued.leave(owner);
                self.doubtful.remove(&owner);
                self.ledger.owe(release, reply_to);
                self.send_releases();
                if let Some(why_not) = self.connection.why_not() {
                    self.ledger.unanswered(owner, why_not);
                }
            }
            Request::Holder { key, told } => {
                // One that is silent now would only be waited for.
                if let Connection::Open { link, probe_again: None } = &self.connection {
                    let asked = link.holder(&key);
                    self.calls.run(async move {
                        // The asker may be gone. A node that fails to answer does not count.
                        if let Ok(holder) = asked.await {
                            told.send(holder).ok();
                        }
                    });
                }
            }
            Request::ShutDown { undelivered } => {
                self.begin_ending().undelivered.push(undelivered);
            }
        }
    }

    fn send_vote(&mut self, mut vote: Vote) {
        vote.overdue = vote.permit.is_renewal().then(|| due_after(self.common.patience));
        if let Some((owner, number)) = vote.waits() {
            self.queued.enter(owner, number, self.candidacy.now(), &vote.reply_to);
        }
        let operation = vote.operation.clone();
        self.send(Call::Vote(vote), operation);
    }

    fn send_probe(&mut self) {
        // Otherwise the probes still in flight when a slow node replies would mark it unresponsive again, indefinitely.
        let is_suspected: bool = self.connection.probe_again_at().is_some();
        let limits = limits(if is_suspected { PATIENCE } else { self.common.silence });
        let operation = Operation::Ping { nonce: self.calls.nonce() };
        self.send(Call::Probe { limits }, operation);
    }

    fn send(&mut self, call: Call, operation: Operation) {
        if matches!(self.connection, Connection::Open { .. }) {
            self.calls.send(call, operation);
        }
    }

    // Answers.

    fn answered(&mut self, call: Call, outcome: Outcome) {
        match &outcome {
            Ok(_) => self.failures = 0,
            Err(NodeFailure::Disconnected { cause }) => self.lose_link(&cause.clone()),
            // The address of a deployment may lead to another master by now.
            Err(NodeFailure::Rejected { message }) if message.starts_with("READONLY") => {
                self.lose_link(&message.clone());
            }
            Err(_) => {}
        }
        let timed_out = matches!(outcome, Err(NodeFailure::Timeout { .. }));
        match call {
            Call::Vote(vote) => self.vote_answered(vote, outcome),
            Call::Release { owner, .. } => {
                self.release_answered(owner, outcome);
                if timed_out {
                    self.retire_link();
                }
            }
            Call::Probe { .. } if timed_out => self.retire_link(),
            // An answer in step: all that was sent before has been executed.
            Call::Probe { .. } => self.back_from_silence(),
        }
        self.send_releases();
    }

    /// Asks again for an operation that was certainly not executed.
    fn ask_again(&mut self, call: Call) {
        match call {
            // It would run after its release.
            Call::Vote(vote) if self.is_over(&vote) => vote.answer(Err(NodeFailure::NoScript)),
            Call::Vote(vote) => self.vote(vote),
            Call::Release { owner, .. } => self.send_release(owner),
            Call::Probe { .. } => self.send_probe(),
        }
    }

    /// Ends the calls that have had their time. What still comes of them is not heard.
    fn end_calls(&mut self) {
        for call in self.calls.end(Instant::now()) {
            self.answered(call, Err(NodeFailure::Timeout { after: PATIENCE }));
        }
    }

    /// The connection has ended: nobody will answer what is in flight. The votes are held back, but for those whose
    /// owners have given them back.
    fn take_back_all_calls(&mut self, failure: &NodeFailure) {
        for call in self.calls.take() {
            match call {
                // A waiter asks again by itself.
                Call::Vote(vote) if self.is_over(&vote) || vote.waits().is_some() => {
                    vote.answer(Err(failure.clone()));
                }
                Call::Vote(vote) => self.held_back.push(Vote { may_have_run: true, ..vote }),
                Call::Release { owner, .. } => self.ledger.unanswered(owner, failure.clone()),
                Call::Probe { .. } => {}
            }
        }
    }
}

/// The limits of a call that waits for as long as the connection is trusted.
fn limits(strange_after: Duration) -> Limits {
    Limits { strange_from: due_after(strange_after), until: due_after(PATIENCE) }
}

#[cfg(test)]
mod tests;
