//! Exposes a held Redis lock through the backend interface.

use std::time::Duration;

use super::{completion::Record, renewal::Watched};
use crate::{
    backend::{
        interface::{Lease, Pending, RecordKind},
        loss::{Expiring, LossSignal},
    },
    types::{
        error::{ExtendError, ReleaseError},
        options::LockParams,
        owner_id::OwnerId,
        report::NodeReports,
        resource::{Key, Resource},
        retention::Retention,
    },
};

pub(crate) struct HeldLock {
    pub(crate) watched: Watched,
    pub(crate) resource: Resource,
}

impl HeldLock {
    fn record(&self, key: &str) -> Record {
        let quorum = self.watched.lease().quorum();
        let key: Key = quorum.registry.keys().key(RecordKind::Completion, key);
        Record { quorum, key, timeout: self.watched.lease().params.node_timeout }
    }
}

impl Expiring for HeldLock {
    fn remaining(&self) -> Duration {
        self.watched.lease().remaining()
    }

    fn loss(&self) -> &LossSignal {
        self.watched.lease().loss()
    }
}

impl Lease for HeldLock {
    fn name(&self) -> &str {
        self.resource.name()
    }

    fn owner(&self) -> OwnerId {
        self.watched.lease().owner()
    }

    fn reports(&self) -> NodeReports {
        self.watched.lease().reports()
    }

    fn extend(&self, params: LockParams) -> Pending<'_, (), ExtendError> {
        Box::pin(async move {
            let extended: Result<(), ExtendError> = self.watched.lease().extend(params).await;
            self.watched.reschedule();
            extended
        })
    }

    fn release(&self) -> Pending<'_, (), ReleaseError> {
        Box::pin(self.watched.lease().release())
    }

    fn release_in_background(&self) {
        self.watched.lease().release_in_background();
    }

    fn is_completed<'a>(&'a self, key: &'a str) -> Pending<'a, bool> {
        Box::pin(self.record(key).exists())
    }

    fn mark_completed<'a>(
        &'a self,
        key: &'a str,
        retention: Retention,
        elapsed: Duration,
    ) -> Pending<'a, (), NodeReports> {
        Box::pin(async move {
            let Some(ttl) = retention.ttl(elapsed) else { return Ok(()) };
            self.record(key).write(self.owner(), ttl).await
        })
    }
}
