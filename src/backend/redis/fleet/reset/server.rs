//! The requests of a fleet reset or admission to one server.

use std::{fmt::Display, time::Duration};

use futures::future::try_join_all;
use tokio::time::timeout;

use super::{ResetError, plan::marker};
use crate::{
    backend::{
        interface::RecordKind,
        redis::{
            link::{RedisLink, RedisNode},
            protocol::{
                ExpectedMarker, FleetKeys, Inspection, InspectionScope, Marker, Operation,
                raw_keys::is_own_value,
            },
            safety::admission::refusal::check_server,
        },
    },
    types::{ErrorCode, NodeFailure, NodeName, millis},
};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of pipelined reads or writes.
const BATCH: usize = 256;

/// A lock or job record.
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) value: String,
    pub(crate) remaining: Duration,
}

pub(crate) struct Server<'a> {
    pub(crate) node: &'a RedisNode,
    keys: &'a FleetKeys,
    link: RedisLink,
}

/// A request that failed, or a server that is unusable.
pub(crate) struct Failed {
    pub(crate) node: NodeName,
    pub(crate) cause: String,
}

impl From<Failed> for ResetError {
    fn from(Failed { node, cause }: Failed) -> Self {
        Self::Node { node, cause }
    }
}

pub(crate) fn failed(node: &RedisNode, cause: impl Display) -> Failed {
    Failed { node: node.name().clone(), cause: cause.to_string() }
}

impl<'a> Server<'a> {
    pub(crate) async fn connect(
        node: &'a RedisNode,
        keys: &'a FleetKeys,
    ) -> Result<Self, NodeFailure> {
        Ok(Self { node, keys, link: node.connect(&[]).await? })
    }

    async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, NodeFailure>>,
    ) -> Result<T, Failed> {
        let reply = timeout(TIMEOUT, request).await;
        reply
            .unwrap_or(Err(NodeFailure::Timeout { after: TIMEOUT }))
            .map_err(|cause| failed(self.node, cause))
    }

    /// Inspects the server, and fails unless it can be used as a node.
    pub(crate) async fn inspect(&self) -> Result<Inspection, Failed> {
        self.check(self.inspect_unchecked().await?)
    }

    pub(super) async fn inspect_unchecked(&self) -> Result<Inspection, Failed> {
        let scope = InspectionScope { durability: false, scripts: false };
        self.request(self.link.inspect(self.keys, scope, TIMEOUT)).await
    }

    pub(super) fn check(&self, info: Inspection) -> Result<Inspection, Failed> {
        check_server(&info, self.keys).map_err(|refusal| failed(self.node, refusal))?;
        if info.is_loading {
            return Err(failed(self.node, "it is still loading its data"));
        }
        let has_foreign_marker = info.marker.is_some() && marker(&info).is_none();
        if info.max.is_none() || has_foreign_marker {
            return Err(failed(self.node, "its marker or max key was not written by quorumlock"));
        }
        Ok(info)
    }

    /// Reads all expiring keys of one kind. With raw keys, this scans the whole database.
    pub(crate) async fn read(&self, kind: RecordKind) -> Result<Vec<Entry>, Failed> {
        let scanned = self.node.scan(&self.keys.key(kind, "")).await;
        let names = scanned.map_err(|cause| failed(self.node, cause))?;
        self.read_named(kind, &names).await
    }

    /// Reads the expiring keys of one kind that have these names.
    pub(crate) async fn read_named(
        &self,
        kind: RecordKind,
        names: &[String],
    ) -> Result<Vec<Entry>, Failed> {
        let mut entries = Vec::new();
        for batch in names.chunks(BATCH) {
            let reads = batch.iter().map(|name| self.read_one(kind, name));
            entries.extend(self.request(try_join_all(reads)).await?.into_iter().flatten());
        }
        Ok(entries)
    }

    async fn read_one(&self, kind: RecordKind, name: &str) -> Result<Option<Entry>, NodeFailure> {
        let is_raw = self.keys.is_raw && kind == RecordKind::Lock;
        if is_raw && self.keys.check_lock_name(name).is_err() {
            return Ok(None);
        }

        let (value, remaining) = match self.link.holder(&self.keys.key(kind, name)).await {
            Ok(Some(stored)) => stored,
            Ok(None) => return Ok(None),
            Err(cause) if cause.error_code() == Some(ErrorCode::WrongType) => return Ok(None),
            Err(cause) if is_raw && cause.error_code() == Some(ErrorCode::NoPerm) => {
                return Ok(None);
            }
            Err(cause) => return Err(cause),
        };

        let is_ours =
            if is_raw { is_own_value(&value, remaining) } else { remaining != Duration::MAX };
        Ok(is_ours.then(|| Entry { name: name.to_owned(), value, remaining }))
    }

    pub(crate) async fn write(&self, kind: RecordKind, entries: &[Entry]) -> Result<(), Failed> {
        let marker_id = ExpectedMarker::none(self.keys);
        for batch in entries.chunks(BATCH) {
            let writes = batch.iter().map(|entry| {
                let key = self.keys.key(kind, &entry.name);
                let text = entry.value.clone();
                let ttl_ms = millis(entry.remaining).max(1);
                let marker_id = &marker_id;
                async move {
                    self.link.call(&Operation::Remember { key, text, ttl_ms }, marker_id).await
                }
            });
            self.request(try_join_all(writes)).await?;
        }
        Ok(())
    }

    /// Replaces the `observed` marker. Returns `false` if it has changed.
    pub(crate) async fn mark(
        &self,
        observed: Option<String>,
        marker: Marker,
    ) -> Result<bool, Failed> {
        self.request(self.link.mark(self.keys, observed, marker, TIMEOUT)).await
    }
}
