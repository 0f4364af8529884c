//! The queue of a lock: a key for each contender, in the order in which etcd created them.
//!
//! The first key is the holder's, and its create revision is the fencing token. Each waiter watches the key before
//! its own, so that a release wakes one of them.
//!
//! A key is never made again for another lock, so a release that comes late deletes nobody else's.
//! Every call may be executed twice, and does the same then.

use std::{sync::Arc, time::Duration};

use etcd_client::{
    Client, Compare, CompareOp, GetOptions, KeyValue, PutOptions, SortOrder, SortTarget, Txn,
    TxnOp, TxnOpResponse, TxnResponse, WatchFilterType, WatchOptions,
};
use tokio::{
    sync::SemaphorePermit,
    time::{sleep, timeout, timeout_at},
};

use super::{
    Shared,
    lease::{Lease, POLL_INTERVAL},
    member::{NOT_FOUND, or_if},
    members::{Class, Outcome, RETRY_TIMEOUT, Response},
    renewal::Registration,
};
use crate::{
    backend::{local_queue::Waiter, loss::Expiring},
    runtime::{
        clock::{Moment, due_after},
        rng::RandomSource,
    },
    types::{
        error::{AcquireError, FailedAttempt, ReleaseError},
        node::{Answer, NodeFailure},
        options::LockParams,
        report::{NodeOutcome, NodeReports},
        resource::Key,
    },
};

type Result<T, E = AcquireError> = std::result::Result<T, E>;

/// What all our keys begin with.
pub(super) const PREFIX: &str = "quorumlock/";
/// How long a waiter trusts a silent watch: its member may be cut off from the others.
const PATROL: Duration = Duration::from_secs(3);

/// A key in the queue, and the lease that keeps it. Both are given back when it is dropped.
pub(super) struct Claim {
    _renewal: Registration,
    pub(super) lease: Arc<Lease>,
    /// What the keys of the queue begin with.
    queue: String,
    key: String,
    /// The create revision of the key.
    pub(super) revision: i64,
    /// An earlier try to make the key may still be on its way.
    may_come_back: bool,
}

impl Shared {
    /// Waits until the lock is ours, for as long as the terms say.
    pub(super) async fn acquire(self: &Arc<Self>, name: &str, params: LockParams) -> Result<Claim> {
        let called = self.clock.now();
        self.acquire_until(name, params, called.plus(params.wait)).await.map_err(|mut error| {
            let waited = self.clock.now().since(called);
            error.attempt_mut().into_iter().for_each(|attempt| attempt.waited = waited);
            error
        })
    }

    async fn acquire_until(
        self: &Arc<Self>,
        name: &str,
        params: LockParams,
        until: Moment,
    ) -> Result<Claim> {
        let line = Key::new(name);
        let ticket: Waiter<'_> = self.local_queues.enter(&line);
        let _turn: Option<SemaphorePermit<'_>> = if params.wait.is_zero() {
            None
        } else {
            let contended =
                |_| AcquireError::Contended(failed(self.members.report(&NodeFailure::NotAsked)));
            timeout_at(due_after(params.wait), ticket.turn()).await.map_err(contended)?
        };
        loop {
            if let Some(claim) = Box::pin(self.attempt(name, params, until)).await? {
                return Ok(claim);
            }
            // A revoked spare lease is retried even after the deadline, but slow replies could exhaust every new lease.
            if self.clock.now() >= until.plus(RETRY_TIMEOUT) {
                return Err(no_answer(
                    self.members.report(&NodeFailure::Timeout { after: params.ttl }),
                ));
            }
            tracing::debug!(name, "waits anew, since its lease has ended");
        }
    }

    /// The lock; `None` if the lease ended before that.
    async fn attempt(
        self: &Arc<Self>,
        name: &str,
        params: LockParams,
        until: Moment,
    ) -> Result<Option<Claim>> {
        let lease = Lease::grant(self, params, Class::Grant, until.since(self.clock.now())).await;
        let lease = Arc::new(lease.map_err(no_answer)?);
        let renewal: Registration = self.renewals.register(Arc::clone(&lease));
        // A name that is the beginning of another, up to a slash, must not see its keys.
        let queue = format!("{PREFIX}lock/{}/", name.replace('%', "%25").replace('/', "%2F"));
        let key = format!("{queue}{:x}", RandomSource::System.bits());
        let mut claim =
            Claim { _renewal: renewal, lease, queue, key, revision: 0, may_come_back: true };
        let mut earlier = claim.enter(until).await?;
        // Nobody will renew it later.
        let is_late = earlier.is_some() && params.renew_every.is_none();
        while let Some((before, observed)) = earlier {
            // From the next revision on, so that no deletion is missed.
            let gone = claim.gone(before.key(), observed.saturating_add(1));
            timeout(until.since(self.clock.now()).min(PATROL), gone).await.ok();
            earlier = claim.read(until).await?;
        }
        if is_late {
            claim.lease.renew().await;
        }
        if self.renewals.is_stopped() {
            return Err(AcquireError::RuntimeEnded);
        }
        claim.lease.hold();
        Ok((!claim.lease.remaining().is_zero()).then_some(claim))
    }
}

/// The key before one's own, and the revision at which it was there. `None` if there is nothing to wait for: one's own
/// is the first, or its lease has ended.
type Earlier = Option<(KeyValue, i64)>;

impl Claim {
    /// Enters the queue; only an empty one if the terms leave no time to wait.
    async fn enter(&mut self, until: Moment) -> Result<Earlier> {
        let Shared { members, clock, identity, .. } = &*self.lease.shared;
        let put = PutOptions::new().with_lease(self.lease.id);
        let put = TxnOp::put(&*self.key, &**identity, Some(put));
        let (is_free, enter, other) = if self.lease.params.wait.is_zero() {
            let is_empty = Compare::create_revision(&*self.queue, CompareOp::Equal, 0);
            let first = some_of(&self.queue, GetOptions::new().with_limit(1), SortOrder::Ascend);
            (is_empty.with_prefix(), vec![put], first)
        } else {
            let last_two = GetOptions::new().with_limit(2);
            let last_two = some_of(&self.queue, last_two, SortOrder::Descend);
            let is_new = Compare::create_revision(&*self.key, CompareOp::Equal, 0);
            (is_new, vec![put, last_two], TxnOp::get(&*self.key, None))
        };
        let enter = Txn::new().when([is_free]).and_then(enter).or_else([other]);
        let response = members.call(Class::Acquire, until.since(clock.now()), move |client| {
            let enter: Txn = enter.clone();
            async move { or_if(client.kv_client().txn(enter).await.map(Some), NOT_FOUND, None) }
        });
        let response = response.await.map_err(no_answer)?;
        let Some(entered) = &response.value else {
            // Without the lease there is no key.
            self.lease.end();
            return Ok(None);
        };
        self.may_come_back = response.is_repeated;
        let mut found = found(entered);
        if entered.succeeded() {
            self.revision = revision(entered);
            let before = found.find(|found| found.key() != self.key.as_bytes());
            return Ok(before.map(|before| (before, self.revision)));
        }
        match found.next() {
            // An earlier try has made it.
            Some(own) if own.key() == self.key.as_bytes() => {
                self.revision = own.create_revision();
                self.read(until).await
            }
            first => Err(self.held_by(first, &response).await),
        }
    }

    /// Looks who is before us by now, and whether our key is still there.
    async fn read(&self, until: Moment) -> Result<Earlier> {
        let now = self.lease.shared.clock.now();
        let earlier = GetOptions::new().with_max_create_revision(self.revision.saturating_sub(1));
        let read = some_of(&self.queue, earlier.with_limit(1), SortOrder::Descend);
        let response =
            self.while_there(Class::Acquire, until.since(now), read).await.map_err(no_answer)?;
        if !response.value.succeeded() {
            self.lease.end();
        }
        match found(&response.value).next() {
            Some(before) if now >= until => Err(self.held_by(Some(before), &response).await),
            before => Ok(before.map(|before| (before, revision(&response.value)))),
        }
    }

    /// Returns when this key was deleted at that revision or later, or when that cannot be told any more.
    async fn gone(&self, key: &[u8], from: i64) {
        let key: Vec<u8> = key.to_vec();
        let watching =
            self.lease.shared.members.call(Class::Acquire, Duration::ZERO, move |client| {
                let key: Vec<u8> = key.clone();
                let options = WatchOptions::new().with_start_revision(from);
                let options = options.with_filters([WatchFilterType::NoPut]);
                async move { client.watch_client().watch(key, Some(options)).await }
            });
        let Ok(mut watch) = watching.await else { return sleep(POLL_INTERVAL).await };
        while let Ok(Some(changes)) = watch.value.message().await {
            if changes.canceled() || !changes.events().is_empty() {
                return;
            }
        }
    }

    /// Deletes the key, and says whether the lock was ours until then.
    pub(super) async fn release(self) -> Result<(), ReleaseError> {
        let was_valid = self.lease.end();
        let key: String = self.key.clone();
        // With a comparison, a lock and its release take etcd a fifth longer.
        let delete = move |client: Arc<Client>| {
            let key: String = key.clone();
            async move { client.kv_client().delete(key, None).await }
        };
        let response =
            match self.lease.shared.members.call(Class::Release, RETRY_TIMEOUT, delete).await {
                Ok(response) => response,
                Err(nodes) if was_valid => return Err(ReleaseError::Unconfirmed { nodes }),
                Err(nodes) => return Err(ReleaseError::Lost { nodes }),
            };
        let was_there = response.value.deleted() > 0;
        if was_there && !self.may_come_back {
            self.lease.spare();
        }
        // Where it is not there, an earlier try may have deleted it.
        if was_valid && (was_there || response.is_repeated) {
            return Ok(());
        }
        let answer = if was_there { Answer::Done } else { Answer::Missing };
        Err(ReleaseError::Lost { nodes: response.report(answer) })
    }

    /// Does that if our key is there, and not another one of the same name.
    pub(super) async fn while_there(
        &self,
        class: Class,
        limit: Duration,
        what: TxnOp,
    ) -> Outcome<TxnResponse> {
        let is_there = Compare::create_revision(&*self.key, CompareOp::Equal, self.revision);
        let txn = Txn::new().when([is_there]).and_then([what]);
        let send = move |client: Arc<Client>| {
            let txn: Txn = txn.clone();
            async move { client.kv_client().txn(txn).await }
        };
        self.lease.shared.members.call(class, limit, send).await
    }

    /// The lock is another's, with this key.
    async fn held_by<T>(&self, other: Option<KeyValue>, response: &Response<T>) -> AcquireError {
        let lease = other.map_or(0, |other| other.lease());
        let ttl = move |client: Arc<Client>| async move {
            client.lease_client().time_to_live(lease, None).await
        };
        let left = self.lease.shared.members.call(Class::Acquire, Duration::ZERO, ttl).await;
        let left = left.map_or(0, |response| u64::try_from(response.value.ttl()).unwrap_or(0));
        // A key without a lease was made by hand.
        let remaining = (lease != 0).then_some(Duration::from_secs(left));
        AcquireError::Contended(failed(response.report(Answer::Taken { remaining })))
    }
}

/// The first or the last that were created of the keys that begin with this.
fn some_of(beginning: &str, options: GetOptions, order: SortOrder) -> TxnOp {
    TxnOp::get(beginning, Some(options.with_prefix().with_sort(SortTarget::Create, order)))
}

/// What the ranges of a transaction found.
pub(super) fn found(response: &TxnResponse) -> impl Iterator<Item = KeyValue> + use<> {
    response.op_responses().into_iter().flat_map(|response| match response {
        TxnOpResponse::Get(mut found) => found.take_kvs(),
        TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => Vec::new(),
    })
}

/// The revision of etcd after a transaction.
fn revision(response: &TxnResponse) -> i64 {
    response.header().map_or(0, etcd_client::ResponseHeader::revision)
}

fn failed(nodes: NodeReports) -> FailedAttempt {
    FailedAttempt { quorum: 1, nodes, attempts: 1, waited: Duration::ZERO }
}

pub(super) fn no_answer(nodes: NodeReports) -> AcquireError {
    if nodes.0.iter().any(|node| node.outcome == NodeOutcome::Failed(NodeFailure::ShutDown)) {
        return AcquireError::RuntimeEnded;
    }
    AcquireError::NoQuorum(failed(nodes))
}
