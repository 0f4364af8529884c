//! Sends requests to the cluster, with concurrency limits and failover. One member's reply is enough.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use etcd_client::{
    Client, DeleteOptions, DeleteResponse, Error, KeyValue, Txn, TxnOpResponse, TxnResponse,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit, oneshot},
    time::{timeout, timeout_at},
};
use tracing::{Instrument, Span};

use super::{
    cluster::{ClusterIds, Reply},
    dispatcher::Dispatcher,
    member::{DENIED, Member, none_if},
    timing::{HEDGE_DELAY, RETRY_TIMEOUT},
};
use crate::{
    backend::{
        leased::{outage::RetryKind, retries::Retries},
        limits::{capacity, throttle::Share},
        telemetry::outage_log::OutageLog,
    },
    runtime::{Environment, due_after, watch},
    types::{
        Answer, NodeFailure, NodeName, NodeOutcome, NodeReport, NodeReports, explanation::Cause,
    },
};

/// The purpose of a request. Each class has its own capacity, so a burst in one cannot starve another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Class {
    /// The lease grant that starts an acquisition.
    Grant,
    /// The remaining requests of an acquisition.
    Acquire,
    /// Releases and lease revocations.
    Release,
    /// Job records and detaching.
    Record,
    Renew,
    /// The keep-alive of a waiter, which shares the capacity of renewals.
    Wait,
}

impl Class {
    /// The class under which node status counts the request.
    pub(super) const fn reported_as(self) -> capacity::Class {
        match self {
            Self::Grant | Self::Acquire => capacity::Class::Acquire,
            Self::Release | Self::Record => capacity::Class::Holder,
            Self::Renew | Self::Wait => capacity::Class::Renewal,
        }
    }

    pub(super) const fn is_renewal(self) -> bool {
        matches!(self, Self::Renew | Self::Wait)
    }

    /// Whether retries wait for their turn in an outage. A holder's cannot, because its lock expires.
    pub(super) const fn backs_off(self) -> bool {
        !matches!(self, Self::Record | Self::Renew)
    }

    /// Neither grants that a full cluster refuses, nor attempts that are always denied, may take the
    /// turns of other requests.
    pub(super) const fn retry_kind(self) -> RetryKind {
        match self {
            Self::Release => RetryKind::Release,
            Self::Wait => RetryKind::Wait,
            Self::Grant => RetryKind::Grant,
            Self::Acquire | Self::Record | Self::Renew => RetryKind::Round,
        }
    }

    /// The maximum number of concurrent requests.
    pub(super) const fn capacity(self) -> usize {
        match self {
            // The smallest, so that a burst queues before it has leases to renew.
            Self::Grant => 32,
            Self::Acquire | Self::Release | Self::Record => 64,
            Self::Renew | Self::Wait => 256,
        }
    }
}

pub(super) struct Members {
    pub(super) all: Vec<Arc<Member>>,
    pub(super) cluster_ids: Arc<ClusterIds>,
    /// The index of the member that replied last, which is tried first.
    pub(super) preferred: AtomicUsize,
    pub(super) retries: Retries,
    pub(super) outage_log: OutageLog,
    /// Whether the latest write was denied, so that the monitors must check the permission to write.
    pub(super) was_denied: AtomicBool,
    pub(super) dispatcher: Dispatcher,
    are_grants_paused: watch::Sender<bool>,
    grants: Semaphore,
    acquires: Semaphore,
    releases: Semaphore,
    records: Semaphore,
    renewals: Semaphore,
}

/// A member's reply.
pub(super) struct Response<T> {
    pub(super) value: T,
    pub(super) node: NodeName,
    /// The request was sent more than once. The other copies may have been executed, or may still be.
    pub(super) is_repeated: bool,
}

/// One member's reply, or each member's failure.
pub(super) type Outcome<T> = Result<Response<T>, NodeReports>;

impl<T> Response<T> {
    /// Attributes `answer` to the member that replied.
    pub(super) fn report(&self, answer: Answer) -> NodeReports {
        let outcome = NodeOutcome::Answered(answer);
        NodeReports::new(vec![NodeReport { node: self.node.clone(), outcome }])
    }

    /// Reports that the member's reply is unusable.
    pub(super) fn reject(&self, message: String) -> NodeReports {
        let outcome = NodeOutcome::Failed(NodeFailure::Rejected { message });
        NodeReports::new(vec![NodeReport { node: self.node.clone(), outcome }])
    }

    /// The same reply with another value.
    pub(super) fn with<U>(&self, value: U) -> Response<U> {
        Response { value, node: self.node.clone(), is_repeated: self.is_repeated }
    }
}

impl Members {
    pub(super) fn new(
        all: Vec<Arc<Member>>,
        cluster_ids: Arc<ClusterIds>,
        environment: &Environment,
    ) -> Self {
        Self {
            retries: Retries::new(environment.clock, environment.random.clone()),
            outage_log: OutageLog::default(),
            all,
            cluster_ids,
            preferred: AtomicUsize::new(0),
            was_denied: AtomicBool::new(false),
            dispatcher: Dispatcher::start(&environment.spawner),
            are_grants_paused: watch::Sender::new(false),
            grants: Semaphore::new(Class::Grant.capacity()),
            acquires: Semaphore::new(Class::Acquire.capacity()),
            releases: Semaphore::new(Class::Release.capacity()),
            records: Semaphore::new(Class::Record.capacity()),
            renewals: Semaphore::new(Class::Renew.capacity()),
        }
    }

    /// Sends the request that `call` makes, and returns the first reply or the members' failures.
    /// Waits for capacity in `class`, then tries each member once, and again until `retry_for` has
    /// elapsed.
    ///
    /// The request runs on the client's runtime, so a caller that is blocked or no longer polled
    /// does not hold capacity. Dropping the future cancels the request.
    pub(super) async fn call<T, F>(
        self: &Arc<Self>,
        class: Class,
        retry_for: Duration,
        call: impl Fn(Arc<Client>) -> F + Send + Sync + 'static,
    ) -> Outcome<T>
    where
        T: Reply + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.call_with(None, class, retry_for, call).await
    }

    /// Like [`call`](Self::call), for the request of an attempt that has passed the throttle.
    pub(super) async fn call_with<T, F>(
        self: &Arc<Self>,
        mut share: Option<Share>,
        class: Class,
        retry_for: Duration,
        call: impl Fn(Arc<Client>) -> F + Send + Sync + 'static,
    ) -> Outcome<T>
    where
        T: Reply + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let members = Arc::clone(self);
        let end = due_after(retry_for);
        let queue_timeout = retry_for.max(RETRY_TIMEOUT);
        let (mut sender, receiver) = oneshot::channel::<Outcome<T>>();

        let request = async move |share: &mut Option<Share>| {
            let Ok(slot) = timeout(queue_timeout, members.slot(class)).await else {
                tracing::debug!(?class, "request timed out while waiting for capacity");
                return Err(
                    members.report(&NodeFailure::Overloaded { in_flight: class.capacity() })
                );
            };
            members.check_cluster()?;
            let response = members.send(class, slot, share, end, call).await?;
            // Check again, because this reply may have revealed that its member belongs to another
            // cluster.
            members.check_cluster().map(|()| response)
        };
        let span = Span::current();
        self.dispatcher.submit(async move {
            tokio::select! {
                biased;
                () = sender.closed() => share.into_iter().for_each(Share::cancelled),
                result = request(&mut share).instrument(span) => {
                    if let Some(mut share) = share.take().filter(|_| result.is_ok()) {
                        share.answered();
                    }
                    sender.send(result).ok();
                }
            }
        });

        // The caller needs a timeout too, because those of the request never fire on a
        // current-thread runtime that is no longer driven. It allows for a last round of the
        // members, and for the reply to the last copy.
        let caller_timeout =
            queue_timeout.saturating_add(self.round()).saturating_add(RETRY_TIMEOUT);
        match timeout_at(due_after(caller_timeout), receiver).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(self.report(&NodeFailure::ShutDown)),
            Err(_) => Err(self.report(&NodeFailure::Timeout { after: caller_timeout })),
        }
    }

    /// The time that it takes to try every member once.
    pub(super) fn round(&self) -> Duration {
        self.hedge_delay().saturating_mul(u32::try_from(self.all.len()).unwrap_or(u32::MAX))
    }

    /// Follows the fastest member, so that requests move away from a slow one.
    pub(super) fn hedge_delay(&self) -> Duration {
        self.all.iter().map(|member| member.reply_delay()).min().unwrap_or(HEDGE_DELAY)
    }

    /// Fails while the members belong to different clusters.
    fn check_cluster(&self) -> Result<(), NodeReports> {
        let Some(conflict) = self.cluster_ids.conflict() else { return Ok(()) };
        Err(self.report(&NodeFailure::Unfit { reason: conflict.reason }))
    }

    pub(super) async fn txn(
        self: &Arc<Self>,
        class: Class,
        limit: Duration,
        txn: Txn,
    ) -> Outcome<TxnResponse> {
        let send = move |client: Arc<Client>| {
            let txn = txn.clone();
            async move { client.kv_client().txn(txn).await }
        };
        self.call(class, limit, send).await
    }

    /// Like [`txn`](Self::txn), but an error that contains `message` counts as the reply `None`.
    pub(super) fn txn_or_none(
        self: &Arc<Self>,
        class: Class,
        limit: Duration,
        txn: Txn,
        message: &'static str,
    ) -> impl Future<Output = Outcome<Option<TxnResponse>>> {
        self.call(class, limit, move |client: Arc<Client>| {
            let txn = txn.clone();
            async move { none_if(client.kv_client().txn(txn).await, message) }
        })
    }

    /// Deletes a key. The reply contains its last version.
    pub(super) fn delete(
        self: &Arc<Self>,
        class: Class,
        limit: Duration,
        key: String,
    ) -> impl Future<Output = Outcome<DeleteResponse>> {
        self.call(class, limit, move |client: Arc<Client>| {
            let key = key.clone();
            let options = DeleteOptions::new().with_prev_key();
            async move { client.kv_client().delete(key, Some(options)).await }
        })
    }

    /// Waits for capacity. A grant also waits while grants are paused.
    pub(super) async fn slot(&self, class: Class) -> Option<SemaphorePermit<'_>> {
        let slots = match class {
            Class::Grant => &self.grants,
            Class::Acquire => &self.acquires,
            Class::Release => &self.releases,
            Class::Record => &self.records,
            Class::Renew | Class::Wait => &self.renewals,
        };
        let slot = slots.acquire().await.ok();
        if class == Class::Grant {
            self.are_grants_paused.subscribe().wait_for(|is_paused| !is_paused).await.ok();
        }
        slot
    }

    pub(super) fn prefer(&self, index: usize) {
        self.preferred.store(index, Ordering::Relaxed);
    }

    /// Notes whether an acquisition had the permission to write. Other failures say nothing about it.
    pub(super) fn record_write<T>(&self, outcome: &Outcome<T>) {
        match outcome {
            Ok(_) => self.was_denied.store(false, Ordering::Relaxed),
            Err(nodes) if nodes.iter().any(is_denial) => {
                self.was_denied.store(true, Ordering::Relaxed);
                self.all.iter().for_each(|member| member.suspected.notify_one());
            }
            Err(_) => {}
        }
    }

    /// Pauses or resumes requests of [`Class::Grant`].
    pub(super) fn pause_grants(&self, is_paused: bool) {
        let was_paused = self.are_grants_paused.send_replace(is_paused);
        if is_paused && !was_paused {
            tracing::debug!("renewals are backlogged; pausing new leases");
        } else if was_paused && !is_paused {
            tracing::debug!("renewals have caught up; resuming new leases");
        }
    }

    /// Reports the same failure for every member.
    pub(super) fn report(&self, failure: &NodeFailure) -> NodeReports {
        failures(self.all.iter().map(|member| member.report(failure.clone())).collect())
    }
}

fn is_denial(report: &NodeReport) -> bool {
    let NodeOutcome::Failed(NodeFailure::Unfit { reason }) = &report.outcome else { return false };
    reason.contains(DENIED)
}

/// Collects failures for an error that does not recommend the node timeout, which has no effect on etcd.
pub(super) fn failures(reports: Vec<NodeReport>) -> NodeReports {
    let mut nodes = NodeReports::new(reports);
    nodes.explanation.cause = Cause::Outage;
    nodes
}

/// The keys that a transaction read.
pub(super) fn found(response: &TxnResponse) -> impl Iterator<Item = KeyValue> + use<> {
    response.op_responses().into_iter().flat_map(|response| match response {
        TxnOpResponse::Get(mut found) => found.take_kvs(),
        TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{Clock, RandomSource};

    #[tokio::test(start_paused = true)]
    async fn refused_grants_take_no_turn_of_another_request() {
        let retries = Retries::new(Clock::Tokio, RandomSource::System);
        let has_turn = async |class: Class| retries.turn(class.retry_kind(), Duration::ZERO).await;

        retries.record_failure();
        assert!(has_turn(Class::Grant).await);
        assert!(!has_turn(Class::Grant).await);
        for class in [Class::Acquire, Class::Release, Class::Wait] {
            assert!(has_turn(class).await);
        }
    }
}
