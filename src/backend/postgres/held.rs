//! Exposes a held PostgreSQL lock and its job records through the backend interface.

use std::{sync::Arc, time::Duration};

use futures::TryFutureExt;
use tokio::time::timeout;

use super::{
    lease::{Extension, Lease, request_timeout, ttl_ms},
    pool::Reply,
    session::Session,
    sql::{Bytea, from_hex},
};
use crate::{
    backend::{
        interface::{self, NewRecord, Pending, RecordKind},
        leased::{health::unavailable, outcome, renewal::Registration},
        loss::{Expiring, LossSignal},
        telemetry::metrics::Reason,
    },
    types::{
        Answer, DetachError, ExtendError, LockParams, NodeFailure, NodeReports, OptionsError,
        Outcome, OwnerId, Record, ReleaseError, Ticket,
    },
};

pub(super) struct HeldLock {
    _renewal: Registration<Lease>,
    lease: Arc<Lease>,
    session: Arc<Session>,
    name: String,
}

impl HeldLock {
    pub(super) fn new(session: &Arc<Session>, name: &str, lease: Lease) -> Self {
        lease.hold();
        let lease = Arc::new(lease);
        Self {
            _renewal: session.renewals.register(Arc::clone(&lease)),
            lease,
            session: Arc::clone(session),
            name: name.to_owned(),
        }
    }

    fn report(&self, outcome: Outcome) -> NodeReports {
        self.session.pool.report(outcome)
    }

    /// Calls a function that checks the lease. Signals the loss and fails if it is gone.
    async fn call_as_holder(
        &self,
        function: &'static str,
        arguments: &str,
    ) -> Result<Reply, NodeReports> {
        let reply = self
            .session
            .pool
            .call(self.lease.call(function, arguments))
            .await
            .map_err(|failure| self.report(Err(failure)))?;
        if reply.word(0) == "lost" {
            self.lease.lose(Reason::Gone);
            return Err(self.report(Ok(Answer::Missing)));
        }
        Ok(reply)
    }

    async fn read_record(&self, key: Bytea) -> Result<Option<Record>, NodeReports> {
        let reply = self.call_as_holder("read_record", &key.to_string()).await?;
        if reply.word(0) == "missing" {
            return Ok(None);
        }
        let remaining_ms = reply.number(1).map_err(|failure| self.report(Err(failure)))?;
        Ok(Some(Record::parse(&from_hex(reply.word(2)), Duration::from_millis(remaining_ms))))
    }
}

impl Expiring for HeldLock {
    fn remaining(&self) -> Duration {
        self.lease.remaining()
    }

    fn loss(&self) -> &LossSignal {
        self.lease.loss()
    }
}

impl interface::Lease for HeldLock {
    fn name(&self) -> &str {
        &self.name
    }

    fn owner(&self) -> OwnerId {
        self.lease.claim.owner
    }

    fn reports(&self) -> NodeReports {
        self.report(Ok(Answer::Done))
    }

    fn extend(&self, params: LockParams) -> Pending<'_, (), ExtendError> {
        Box::pin(async move {
            if self.lease.expire() {
                return Err(ExtendError::Lost { nodes: None });
            }

            let cap = request_timeout(&params);
            let after = self.remaining().min(cap);
            let reply = match timeout(after, self.lease.request_extension(params.ttl, cap)).await {
                Ok(Ok(Extension::Confirmed(sent))) => Ok(Some(sent)),
                Ok(Ok(Extension::Lost)) => Ok(None),
                Ok(Ok(Extension::Invalid(error))) => return Err(error.into()),
                Ok(Err(failure)) => Err(failure),
                Err(_) => Err(NodeFailure::Timeout { after }),
            };
            if let Err(cause) = &reply {
                tracing::debug!(node = %self.session.pool.name, lock = &*self.name, %cause, "extension failed");
            }
            outcome::extension(&self.lease, params, reply, |outcome| self.report(outcome))
        })
    }

    fn is_reader(&self) -> bool {
        self.lease.claim.is_reader()
    }

    fn downgrade(&self) -> Pending<'_, ()> {
        Box::pin(async move {
            let is_supported = self.session.supports_readers().await;
            if !is_supported.map_err(|failure| self.session.pool.unavailable(failure))? {
                return Err(OptionsError::SchemaLacksReaders.into());
            }
            self.lease.claim.become_reader();
            self.extend(self.lease.params).await.ok();
            Ok(())
        })
    }

    fn release(&self) -> Pending<'_, (), ReleaseError> {
        Box::pin(async move {
            let valid_until = self.lease.take_validity();
            let outcome = match self.lease.claim.release(request_timeout(&self.lease.params)).await
            {
                // An earlier copy of the call may have released the row.
                Ok(reply) if reply.word(0) == "released" || reply.is_repeated => Ok(Answer::Done),
                Ok(_) => Ok(Answer::Missing),
                Err(cause) => {
                    tracing::debug!(node = %self.session.pool.name, lock = &*self.name, %cause, "release failed");
                    Err(cause)
                }
            };
            outcome::release(&self.lease, valid_until, outcome, |outcome| self.report(outcome))
        })
    }

    fn detach(&self, keep_for: Duration) -> Pending<'_, Ticket, DetachError> {
        Box::pin(self.session.detach(&self.lease, &self.name, keep_for))
    }

    fn release_in_background(&self) {
        self.lease.end();
        self.lease.claim.abandon();
    }

    fn leave_to_expire(&self) {
        self.lease.claim.settle();
        self.lease.end();
    }

    fn read<'a>(
        &'a self,
        kind: RecordKind,
        key: &'a str,
        _: Duration,
    ) -> Pending<'a, Option<Record>> {
        let read = self.read_record(self.session.key(kind, key));
        Box::pin(self.session.renewals.while_open(read.map_err(unavailable)))
    }

    fn write<'a>(&'a self, key: &'a str, record: &'a NewRecord) -> Pending<'a, (), NodeReports> {
        Box::pin(async move {
            let (value, Some(ttl)) = record.encode(self.session.identity.0.to_string()) else {
                return Ok(());
            };

            let key = self.session.key(record.kind(), key);
            let value = Bytea(value.into());
            let is_completion = record.kind() == RecordKind::Completion;
            let arguments = format!("{key}, {value}, {}, {is_completion}", ttl_ms(ttl));
            self.call_as_holder("write_record", &arguments).await.map(drop)
        })
    }
}
