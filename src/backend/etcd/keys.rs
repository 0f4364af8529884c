//! The layout of keys: `<prefix>lock/<escaped name>/<owner ID>` and `<prefix>done/<key>`.

use etcd_client::{Txn, TxnOp};

use crate::{backend::interface::RecordKind, types::OwnerId};

pub(super) struct Keys {
    pub(super) prefix: String,
}

impl Keys {
    /// Names are never empty, so deleting these keys changes nothing, but needs the permission to write.
    pub(super) fn empty_write(&self) -> Txn {
        let writes = [RecordKind::Lock, RecordKind::Completion]
            .map(|kind| TxnOp::delete(self.directory(kind), None));
        Txn::new().and_then(writes)
    }

    /// The common prefix of all keys of this kind.
    pub(super) fn directory(&self, kind: RecordKind) -> String {
        format!("{}{}/", self.prefix, kind.namespace())
    }

    /// The prefix of a lock's queue. Slashes are escaped so that the queue of `a` does not contain that of `a/b`.
    pub(super) fn queue(&self, name: &str) -> String {
        self.starting_with(RecordKind::Lock, name) + "/"
    }

    /// The common prefix of the keys whose lock name or record key starts with `name`.
    pub(super) fn starting_with(&self, kind: RecordKind, name: &str) -> String {
        if kind != RecordKind::Lock {
            return self.record(kind, name);
        }
        let escaped = name.replace('%', "%25").replace('/', "%2F");
        self.record(kind, &escaped)
    }

    pub(super) fn record(&self, kind: RecordKind, key: &str) -> String {
        format!("{}{key}", self.directory(kind))
    }

    /// The key that marks an attempt to resume as undone.
    pub(super) fn tombstone(&self, owner: OwnerId) -> String {
        format!("{}undone/{owner}", self.prefix)
    }

    /// Extracts the lock name or completion key from a stored key.
    pub(super) fn name(&self, kind: RecordKind, key: &str) -> Option<String> {
        let rest = key.strip_prefix(&self.directory(kind))?;
        if kind != RecordKind::Lock {
            return Some(rest.to_owned());
        }
        Some(rest.split_once('/')?.0.replace("%2F", "/").replace("%25", "%"))
    }
}

/// Returns the owner ID at the end of a lock's key. The keys of other programs have none.
pub(super) fn owner_in_key(key: &str) -> Option<OwnerId> {
    let (_queue, owner) = key.rsplit_once('/')?;
    OwnerId::parse(owner)
}
