//! Implements [`Backend`](crate::backend::interface::Backend) for any store.

use std::{collections::BTreeSet, slice, sync::Arc, time::Duration};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};

pub(crate) use super::session::Settings;
use super::{
    admin::Waiters, calls::Class, erased::ErasedStore, held::HeldLock, holder, session::Session,
};
use crate::{
    backend::{
        interface::{
            Administration, Change, Grant, HoldersByName, INSPECT_ONLY, JobRecords, Locks,
            Occupancy, Pending, PolledLock, READ_ONLY, RecordKind, States, Unanswered,
        },
        leased::{health::wait_for_member, outage::RetryKind},
        limits::headroom::Headroom,
        status::StatusReceiver,
        telemetry::outage_log::OutageLog,
    },
    runtime::Environment,
    types::{
        AcquireError, ConnectError, Diagnosis, Holder, LockParams, NodeFailure, NodeReports,
        OptionsError, OwnerId, Record, ResumeError, Ticket,
    },
};

pub(crate) struct GenericBackend(Arc<Session>);

impl GenericBackend {
    /// Starts probing in the background.
    pub(crate) fn start(
        store: Box<dyn ErasedStore>,
        settings: Settings,
        environment: &Environment,
    ) -> Self {
        Self(Arc::new(Session::start(store, settings, environment)))
    }

    fn request<'a, T: 'a>(
        &'a self,
        operation: impl Future<Output = Result<T, NodeFailure>> + Send + 'a,
    ) -> Pending<'a, T> {
        let operation = operation.map_err(|failure| self.0.calls.unavailable(failure));
        Box::pin(self.0.renewals.while_open(operation))
    }
}

impl Locks for GenericBackend {
    fn acquire<'a>(
        &'a self,
        name: &'a str,
        identity: &'a Arc<str>,
        params: &'a LockParams,
        _: bool,
    ) -> Pending<'a, Grant> {
        let unavailable = |cause| self.0.calls.unavailable(cause);
        let acquire = move |params| async move { self.0.acquire(name, identity, &params).await };
        let admitted = self.0.renewals.headroom.admit(name, *params, unavailable, acquire);
        Box::pin(self.0.renewals.while_open(admitted))
    }

    fn resume<'a>(
        &'a self,
        ticket: &'a Ticket,
        owner: OwnerId,
        identity: &'a Arc<str>,
        left: Duration,
        params: &'a LockParams,
    ) -> Pending<'a, Grant, ResumeError> {
        Box::pin(async move {
            if self.0.probe.is_read_only {
                return Err(AcquireError::from(INSPECT_ONLY).into());
            }
            let resume = self.0.resume(ticket, owner, identity, left, params).map(Ok);
            let lease = self.0.renewals.while_open(resume).await??;
            Ok(HeldLock::grant(&self.0, &ticket.name, lease))
        })
    }

    fn occupancy<'a>(&'a self, names: &'a [String], _: &LockParams) -> Pending<'a, Vec<Occupancy>> {
        self.request(self.0.occupancy(names))
    }

    fn before_retry(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.calls.retries.turn(RetryKind::Attempt, Duration::MAX).map(drop))
    }

    fn max_fan_out(&self) -> usize {
        self.0.calls.profile.concurrency.saturating_mul(2)
    }

    fn can_split_votes(&self) -> bool {
        false
    }

    fn requested_at(&self, owner: &str) -> Option<u64> {
        holder::parse(owner)?.1.date()
    }

    fn abandoned_owners(&self, name: &str) -> Vec<OwnerId> {
        self.0.claims.abandoned.owners(&self.0.keys.of(RecordKind::Lock, name))
    }

    fn holder<'a>(&'a self, name: &'a str) -> Pending<'a, Option<Holder>> {
        self.request(
            self.0.holders_of(name, Waiters::Skip).map_ok(|holders| holders.into_iter().next()),
        )
    }

    fn holders<'a>(&'a self, names: &'a [String]) -> Pending<'a, Vec<Vec<Holder>>> {
        self.request(self.0.holders(names, Waiters::Count))
    }

    fn headroom(&self) -> &Headroom {
        &self.0.renewals.headroom
    }

    fn outage_log(&self) -> &OutageLog {
        &self.0.outage_log
    }

    fn poll_locks<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Vec<Option<PolledLock>>> {
        Box::pin(self.0.poll_locks(names))
    }
}

impl JobRecords for GenericBackend {
    fn unix_ms(&self) -> Option<u64> {
        self.0.unix_ms()
    }

    fn completion_ttl<'a>(&'a self, key: &'a str) -> Pending<'a, Option<Duration>> {
        let record = self.0.read_record(Class::Acquire, RecordKind::Completion, key);
        self.request(record.map_ok(|record| Some(record?.remaining)))
    }

    fn delete_completion<'a>(&'a self, key: &'a str) -> Pending<'a, bool> {
        self.request(self.0.delete_completion(key))
    }

    fn read_state<'a>(&'a self, kind: RecordKind, name: &'a str) -> Pending<'a, Option<Record>> {
        self.request(self.0.read_record(Class::Acquire, kind, name))
    }

    fn poll_jobs<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, Vec<Option<States>>> {
        Box::pin(self.0.poll_jobs(names))
    }

    fn subscribe<'a>(
        &'a self,
        kinds: &'a [RecordKind],
        name: &'a str,
    ) -> BoxFuture<'a, Option<Change>> {
        Box::pin(self.0.subscribe(kinds, name))
    }

    fn update_request<'a>(
        &'a self,
        kind: RecordKind,
        name: &'a str,
        record: &'a Record,
    ) -> Pending<'a, ()> {
        if self.0.probe.is_read_only {
            return Box::pin(async { Err(READ_ONLY.into()) });
        }
        self.request(self.0.update_request(kind, name, record))
    }
}

impl Administration for GenericBackend {
    fn connected(&self, limit: Duration) -> Pending<'_, (), ConnectError> {
        Box::pin(wait_for_member(slice::from_ref(&self.0.node), limit).map_ok(drop))
    }

    fn has_slow_lookups(&self) -> bool {
        self.0.calls.profile.lookups.has_caused_delay()
    }

    fn nodes(&self) -> Vec<&StatusReceiver> {
        vec![&self.0.node]
    }

    fn quorum_size(&self) -> usize {
        1
    }

    fn closed(&self) -> Option<AcquireError> {
        self.0.renewals.check_open().err()
    }

    fn shutdown(&self) -> BoxFuture<'_, Unanswered> {
        Box::pin(self.0.shut_down())
    }

    fn list<'a>(&'a self, kind: RecordKind, prefix: &'a str) -> Pending<'a, BTreeSet<String>> {
        self.request(self.0.list(kind, prefix))
    }

    fn holders_with_prefix<'a>(&'a self, prefix: &'a str) -> Pending<'a, HoldersByName> {
        self.request(self.0.holders_with_prefix(prefix))
    }

    fn check_force_release(&self, _: &str, holder: &Holder) -> Result<(), OptionsError> {
        if holder::parse(&holder.owner).is_some() {
            return Ok(());
        }
        Err(OptionsError::Unsupported {
            name: "a forced release",
            backend: "the lock of another library",
        })
    }

    fn force_release<'a>(
        &'a self,
        name: &'a str,
        holder: &'a Holder,
    ) -> BoxFuture<'a, NodeReports> {
        Box::pin(self.0.force_release(name, holder).map(|outcome| self.0.calls.report(outcome)))
    }

    fn revoke<'a>(&'a self, name: &'a str, holder: &'a Holder) -> BoxFuture<'a, NodeReports> {
        Box::pin(self.0.revoke(name, holder).map(|outcome| self.0.calls.report(outcome)))
    }

    fn diagnose(&self) -> BoxFuture<'_, Vec<Diagnosis>> {
        Box::pin(self.0.diagnose().map(|diagnosis| vec![diagnosis]))
    }
}
