//! Exposes a held Redis lock through the backend interface.

use std::time::Duration;

use crate::{
    backend::{
        interface::{Lease, NewRecord, Pending, RecordKind},
        loss::{Expiring, LossSignal},
        redis::{quorum::renewal::Watched, records::copies::Copies},
    },
    runtime::Moment,
    types::{
        DetachError, ExtendError, LockParams, NodeReports, OwnerId, Record, ReleaseError, Resource,
        Ticket,
    },
};

pub(crate) struct HeldLock {
    pub(crate) watched: Watched,
    pub(crate) resource: Resource,
    /// When the lock was granted, if its key is raw.
    pub(crate) raw_since: Option<Moment>,
}

impl HeldLock {
    fn start_cooldown(&self) {
        if let Some(since) = self.raw_since {
            let quorum = self.watched.lease().quorum();
            quorum.cooldowns.start(self.resource.lock_key(), quorum.clock.now().since(since));
        }
    }

    fn copies(&self, kind: RecordKind, key: &str) -> Copies {
        let quorum = self.watched.lease().quorum();
        let key = quorum.registry.keys().key(kind, key);
        Copies { quorum, kind, key, timeout: self.watched.lease().params.node_timeout }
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
            let extended = self.watched.lease().extend(params).await;
            self.watched.reschedule();
            extended
        })
    }

    fn is_reader(&self) -> bool {
        self.watched.lease().is_reader()
    }

    fn downgrade(&self) -> Pending<'_, ()> {
        Box::pin(async move {
            self.watched.lease().downgrade().await;
            self.watched.reschedule();
            Ok(())
        })
    }

    fn release(&self) -> Pending<'_, (), ReleaseError> {
        self.start_cooldown();
        Box::pin(self.watched.lease().release())
    }

    fn detach(&self, keep_for: Duration) -> Pending<'_, Ticket, DetachError> {
        Box::pin(self.watched.lease().detach(
            self.resource.lock_key(),
            self.resource.name(),
            keep_for,
        ))
    }

    fn release_in_background(&self) {
        self.start_cooldown();
        self.watched.lease().release_in_background();
    }

    fn leave_to_expire(&self) {
        self.watched.lease().leave_to_expire();
    }

    fn read<'a>(
        &'a self,
        kind: RecordKind,
        key: &'a str,
        max_age: Duration,
    ) -> Pending<'a, Option<Record>> {
        Box::pin(self.copies(kind, key).read(
            self.watched.lease(),
            self.resource.lock_key(),
            max_age,
        ))
    }

    fn write<'a>(&'a self, key: &'a str, record: &'a NewRecord) -> Pending<'a, (), NodeReports> {
        let copies = self.copies(record.kind(), key);
        let writer =
            copies.quorum.registry.keys().lock_value(self.resource.lock_key(), self.owner());
        let (value, ttl) = record.encode(writer);
        Box::pin(async move {
            let Some(ttl) = ttl else { return Ok(()) };
            let revision = if let NewRecord::History(history) = record {
                Some(history.revision)
            } else {
                None
            };
            copies.write(value, ttl, revision).await
        })
    }
}
