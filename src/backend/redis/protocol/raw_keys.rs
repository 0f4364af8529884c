//! The rules for raw lock keys, which share a namespace with the metadata and the application's data.

use std::time::Duration;

use redis_protocol::redis_keyslot;

use super::{fleet_keys::FleetKeys, readers::CLOSED};
use crate::{
    backend::interface::RecordKind,
    types::{DETACHED, OptionsError, OwnerId, REVOKED, RawKeyError, Resource, identity},
};

/// Every `<prefix><namespace>:<name>` that the library writes.
const NAMESPACES: [&str; 8] =
    ["lock", "wait", "raw-wait", "fence", "fence-of", "done", "started", "job"];

impl FleetKeys {
    /// Validates a lock's name and returns its key.
    pub(crate) fn resource(&self, name: &str) -> Result<Resource, OptionsError> {
        self.check_lock_name(name)?;
        Resource::new(self.key(RecordKind::Lock, name), name)
    }

    /// Checks that `name` can be used as a key. All names can, unless keys are raw.
    pub(crate) fn check_lock_name(&self, name: &str) -> Result<(), RawKeyError> {
        let prefix = self.prefix.as_str();
        if !self.is_raw {
            Ok(())
        } else if self.is_metadata(name) {
            Err(RawKeyError::Reserved { name: name.to_owned() })
        } else if is_in_other_slot(name, prefix) {
            Err(RawKeyError::OtherSlot { name: name.to_owned(), prefix: prefix.to_owned() })
        } else {
            Ok(())
        }
    }

    fn is_metadata(&self, key: &str) -> bool {
        let parts = key.strip_prefix(self.prefix.as_str()).and_then(|rest| rest.split_once(':'));
        if parts.is_some_and(|(namespace, _)| NAMESPACES.contains(&namespace)) {
            return true;
        }

        let fleet_keys =
            [&self.marker, &self.max, &self.waited, &self.mirror, &self.copied(), &self.copying()];
        fleet_keys.iter().any(|own| own.as_str() == key)
    }
}

/// The prefix has a hash tag in a Cluster, and behind a sharding proxy, which the client cannot detect otherwise. One
/// key in another slot would fail a whole batch there, including the renewals of other locks.
fn is_in_other_slot(name: &str, prefix: &str) -> bool {
    let tag = prefix.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    tag.is_some_and(|(tag, _)| !tag.is_empty())
        && redis_keyslot(name.as_bytes()) != redis_keyslot(prefix.as_bytes())
}

/// Whether a raw key is a lock or reservation of this library: `[!]<owner ID>[+]@<identity>` with a TTL,
/// or a list of readers that begins like that.
///
/// A bare owner ID does not qualify. Format 1 has no raw keys, and redis-py's values have the same format.
pub(crate) fn is_own_value(value: &str, remaining: Duration) -> bool {
    if remaining == Duration::MAX {
        return false;
    }

    if value == CLOSED {
        return true;
    }

    let first_reader = value.split_once('\t').and_then(|(entry, _)| entry.rsplit_once(' '));
    let first_value = first_reader.map_or(value, |(value, _deadline)| value);
    let Some((owner, name)) = first_value.trim_prefix('!').split_once('@') else { return false };
    let owner = owner.trim_suffix('+');
    let is_owner_id = OwnerId::parse(owner).is_some_and(|id| id.text().as_str() == owner);
    let is_identity = identity::check(name).is_ok() || name == DETACHED || name == REVOKED;
    is_owner_id && is_identity
}
