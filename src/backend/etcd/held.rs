//! Exposes a held etcd lock through the backend interface.

use std::time::Duration;

use futures::TryFutureExt;

use super::{queue::Claim, records, timing::HEDGE_DELAY};
use crate::{
    backend::{
        interface::{self, NewRecord, Pending, RecordKind},
        leased::health::unavailable,
        loss::{Expiring, LossSignal},
        telemetry::metrics::Reason,
    },
    types::{
        Answer, DetachError, ExtendError, LockParams, NodeReports, OptionsError, OwnerId, Record,
        ReleaseError, Ticket,
    },
};

/// How long an explicit extension is retried.
const EXTEND_TIMEOUT: Duration = HEDGE_DELAY.saturating_mul(2);

pub(super) struct HeldLock {
    pub(super) claim: Claim,
    pub(super) name: String,
}

impl HeldLock {
    /// Extends the validity, or signals the loss if the key or lease is gone. Fails if the renewal is not confirmed.
    async fn try_extend(&self, params: LockParams) -> Result<NodeReports, NodeReports> {
        let lease = &self.claim.lease;
        let renewed = lease.keep_alive(params.ttl, self.remaining().min(EXTEND_TIMEOUT)).await?;
        let Some(sent) = renewed.value else {
            lease.lose(Reason::Gone);
            return Ok(renewed.report(Answer::Missing));
        };
        lease.extended(sent, params);
        Ok(renewed.report(Answer::Done))
    }
}

impl Expiring for HeldLock {
    fn remaining(&self) -> Duration {
        self.claim.lease.remaining()
    }

    fn loss(&self) -> &LossSignal {
        self.claim.lease.loss()
    }
}

impl interface::Lease for HeldLock {
    fn name(&self) -> &str {
        &self.name
    }

    fn owner(&self) -> OwnerId {
        self.claim.owner
    }

    fn reports(&self) -> NodeReports {
        self.claim.reports.clone()
    }

    fn extend(&self, params: LockParams) -> Pending<'_, (), ExtendError> {
        Box::pin(async move {
            let lease = &self.claim.lease;
            if lease.expire() {
                return Err(ExtendError::Lost { nodes: None });
            }
            if params.ttl > lease.params.ttl {
                let name = "extending a lock by more than its original TTL";
                return Err(OptionsError::Unsupported { name, backend: "etcd" }.into());
            }

            match self.try_extend(params).await {
                Ok(nodes) | Err(nodes) if lease.expire() => {
                    Err(ExtendError::Lost { nodes: Some(nodes) })
                }
                Ok(_) => Ok(()),
                Err(nodes) => Err(ExtendError::Inconclusive { remaining: self.remaining(), nodes }),
            }
        })
    }

    fn is_reader(&self) -> bool {
        self.claim.is_reader()
    }

    fn downgrade(&self) -> Pending<'_, ()> {
        Box::pin(async move {
            self.claim.downgrade().await;
            // This signals the loss if the key was gone.
            self.extend(self.claim.lease.params).await.ok();
            Ok(())
        })
    }

    fn release(&self) -> Pending<'_, (), ReleaseError> {
        Box::pin(self.claim.release())
    }

    fn detach(&self, keep_for: Duration) -> Pending<'_, Ticket, DetachError> {
        Box::pin(self.claim.detach(&self.name, keep_for))
    }

    fn release_in_background(&self) {
        self.claim.lease.end();
        self.claim.lease.revoke_in_background();
    }

    fn leave_to_expire(&self) {
        self.claim.lease.detach();
        self.claim.lease.end();
    }

    fn read<'a>(
        &'a self,
        kind: RecordKind,
        key: &'a str,
        _: Duration,
    ) -> Pending<'a, Option<Record>> {
        Box::pin(
            self.claim
                .session
                .renewals
                .while_open(records::read(&self.claim, kind, key).map_err(unavailable)),
        )
    }

    fn write<'a>(&'a self, key: &'a str, record: &'a NewRecord) -> Pending<'a, (), NodeReports> {
        Box::pin(records::write(&self.claim, key, record))
    }
}
