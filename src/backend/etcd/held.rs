//! Exposes a held etcd lock through the backend interface.

use std::time::Duration;

use etcd_client::{PutOptions, TxnOp, TxnResponse};

use super::{
    lease::Lease,
    members::{Class, HEDGE_DELAY, RETRY_TIMEOUT, Response, unavailable},
    queue::{Claim, found},
    rounding::record_ttl,
    session::Session,
};
use crate::{
    backend::{
        interface::{self, Pending},
        loss::{Expiring, LossSignal},
        metrics::Reason,
    },
    types::{
        error::{ExtendError, ReleaseError},
        node::Answer,
        options::{LockParams, OptionsError},
        owner_id::OwnerId,
        report::NodeReports,
        retention::Retention,
    },
};

/// How long an explicit extension is retried.
const EXTEND_TIMEOUT: Duration = HEDGE_DELAY.saturating_mul(2);

pub(super) struct HeldLock {
    pub(super) claim: Claim,
    pub(super) name: String,
}

impl HeldLock {
    /// Extends the validity, or signals the loss if the key or lease is gone. Fails if no member replies.
    async fn try_extend(&self, params: LockParams) -> Result<NodeReports, NodeReports> {
        let Claim { lease, key, .. } = &self.claim;
        let limit: Duration = self.remaining().min(EXTEND_TIMEOUT);
        let read = self.claim.if_present(Class::Release, limit, TxnOp::get(&**key, None));
        let (renewed, read) = tokio::try_join!(lease.keep_alive(limit), read)?;
        let Some(sent) = renewed.value.filter(|_| read.value.succeeded()) else {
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
            let lease: &Lease = &self.claim.lease;
            if lease.expire() {
                return Err(ExtendError::Lost { nodes: None });
            }
            if params.ttl > lease.params.ttl {
                let name: &str = "extending a lock by more than its original TTL";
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

    fn release(&self) -> Pending<'_, (), ReleaseError> {
        Box::pin(self.claim.release())
    }

    fn release_in_background(&self) {
        self.claim.lease.end();
        self.claim.lease.revoke_in_background();
    }

    fn is_completed<'a>(&'a self, key: &'a str) -> Pending<'a, bool> {
        Box::pin(self.claim.session.while_open(async move {
            let read: TxnOp = TxnOp::get(self.claim.session.keys.completion(key), None);
            let read = self.claim.if_present(Class::Release, RETRY_TIMEOUT, read);
            let reply: TxnResponse = read.await.map_err(unavailable)?.value;
            // The record was not read, so the job must not start.
            if !reply.succeeded() {
                self.claim.lease.lose(Reason::Gone);
            }
            Ok(found(&reply).next().is_some())
        }))
    }

    fn mark_completed<'a>(
        &'a self,
        key: &'a str,
        retention: Retention,
        elapsed: Duration,
    ) -> Pending<'a, (), NodeReports> {
        Box::pin(async move {
            let Some(ttl) = record_ttl(retention, elapsed) else { return Ok(()) };
            let Session { leases, keys, identity, .. } = &*self.claim.session;
            let params: LockParams =
                LockParams { ttl, renew_every: None, ..self.claim.lease.params };
            let lease: Lease = Lease::grant(leases, params, Class::Release, RETRY_TIMEOUT).await?;
            let options: PutOptions = PutOptions::new().with_lease(lease.id);
            let put: TxnOp = TxnOp::put(keys.completion(key), &**identity, Some(options));
            let written: Response<TxnResponse> =
                self.claim.if_present(Class::Release, RETRY_TIMEOUT, put).await?;
            if !written.value.succeeded() {
                return Err(written.report(Answer::Missing));
            }
            lease.detach();
            Ok(())
        })
    }
}
