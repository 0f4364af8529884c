//! Readers. A reader is a key in the lock's [queue](super::queue) whose value begins with `reader `. It holds the
//! lock once only readers precede it, and a writer waits for it as for any other key.
//!
//! A downgrade and a revocation rewrite that value, so the key keeps its create revision and its place.

use etcd_client::KeyValue;

use crate::types::REVOKED;

/// No identity contains a space.
const PREFIX: &str = "reader ";

/// Returns the value of a reader's key.
pub(super) fn reader_value(identity: &str) -> String {
    [PREFIX, identity].concat()
}

pub(super) fn is_reader(key: &KeyValue) -> bool {
    key.value().starts_with(PREFIX.as_bytes())
}

pub(super) fn is_revoked_reader(key: &KeyValue) -> bool {
    key.value().strip_prefix(PREFIX.as_bytes()) == Some(REVOKED.as_bytes())
}

pub(super) fn identity_of(key: &KeyValue) -> String {
    String::from_utf8_lossy(key.value()).trim_prefix(PREFIX).to_owned()
}

/// Returns the keys that hold the lock: the first in `queue`, or all readers that precede the first writer.
pub(super) fn holding(queue: &[KeyValue]) -> &[KeyValue] {
    let readers = queue.iter().take_while(|key| is_reader(key)).count();
    queue.get(..readers.max(1)).unwrap_or_default()
}
