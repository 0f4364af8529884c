//! The names of the keys and channels that a fleet uses on each node.

use crate::{
    backend::interface::RecordKind,
    types::{Key, OwnerId},
};

/// The metadata keys that a fleet stores on each node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetKeys {
    /// The key of the marker.
    pub marker: Key,
    /// The key of the upper bound on all tokens that the node has issued.
    pub max: Key,
    /// The key of the elapsed quarantine time.
    pub waited: Key,
    /// The key of the [mirror](super::mirror).
    pub(crate) mirror: Key,
    /// The prefix of all keys.
    pub(crate) prefix: Key,
    /// The prefix of the connections' channels. Spaces separate the fields of a queue entry, so it
    /// contains no whitespace.
    pub(crate) channels: Key,
    /// The `@identity` suffix of this client's lock values, if any.
    pub(crate) identity: Key,
    /// Whether a lock's key is its name, without the prefix.
    pub(crate) is_raw: bool,
    /// Whether the client must not write the metadata.
    pub(crate) is_read_only: bool,
    /// Whether the fleet has only one node, whose tokens need no confirmation.
    pub(crate) is_single_node: bool,
}

impl FleetKeys {
    /// Creates the keys with this prefix.
    #[must_use]
    pub fn with_prefix(prefix: &str) -> Self {
        let key = |name: &str| Key::new(&format!("{prefix}{name}"));
        Self {
            marker: key("marker"),
            max: key("max"),
            waited: key("waited"),
            mirror: key("mirror"),
            prefix: key(""),
            channels: Key::new(&format!("{prefix}to:").replace(is_lua_space, "_")),
            identity: Key::new(""),
            is_raw: false,
            is_read_only: false,
            is_single_node: false,
        }
    }

    /// Sets the client identity that is stored in lock values. It must not contain whitespace.
    #[must_use]
    pub fn with_identity(self, identity: &str) -> Self {
        Self { identity: Key::new(&format!("@{identity}")), ..self }
    }

    /// Returns the parts of the text that follows the owner ID in the value of `lock`.
    pub(crate) fn value_suffix<'a>(&'a self, lock: &'a Key) -> [&'a str; 2] {
        match (lock.identity(), lock.is_reader()) {
            (Some(identity), false) => ["@", identity],
            (Some(identity), true) => ["+@", identity],
            (None, false) => ["", self.identity.as_str()],
            (None, true) => ["+", self.identity.as_str()],
        }
    }

    /// Returns the value of `lock` while `owner` holds it.
    pub(crate) fn lock_value(&self, lock: &Key, owner: OwnerId) -> String {
        let [separator, identity] = self.value_suffix(lock);
        format!("{owner}{separator}{identity}")
    }

    /// The key of a lock or completion record.
    pub(crate) fn key(&self, kind: RecordKind, name: &str) -> Key {
        if self.is_raw && kind == RecordKind::Lock {
            return Key::new(name);
        }
        let kind = kind.namespace();
        Key::new(&[self.prefix.as_str(), kind, ":", name].concat())
    }

    /// The key of the progress of copying a node's job records.
    pub(crate) fn copied(&self) -> Key {
        Key::new(&[self.prefix.as_str(), "copied"].concat())
    }

    /// The lock key of the client that copies job records.
    pub(crate) fn copying(&self) -> Key {
        Key::new(&[self.prefix.as_str(), "copying"].concat())
    }

    /// The part of a queue's key between the prefix and the lock name.
    ///
    /// A raw and a prefixed lock with the same name must not share a queue, or releasing one would grant it to a waiter
    /// for the other. They do share a fencing counter, so that tokens keep increasing across a migration.
    pub(crate) fn queue_namespace(&self) -> &'static str {
        if self.is_raw { "raw-wait:" } else { "wait:" }
    }

    /// Extracts the resource name from a lock key.
    pub(crate) fn name_of<'k>(&self, lock: &'k Key) -> &'k str {
        let name = lock.as_str().strip_prefix(self.prefix.as_str());
        name.and_then(|name| name.strip_prefix("lock:")).unwrap_or(lock.as_str())
    }
}

/// Whether Lua's `%s` matches the character.
fn is_lua_space(character: char) -> bool {
    matches!(character, ' ' | '\t'..='\r')
}
