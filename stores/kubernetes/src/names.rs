//! Maps keys to the names and labels of Leases.

use std::collections::BTreeMap;

use quorumlock::store::{Result, StoreError, lock_name};
use sha2::{Digest, Sha256};

/// The label of every Lease with a [`hashed`] name. Its value identifies the key prefix.
pub(crate) const PREFIX_LABEL: &str = "quorumlock/prefix";

/// The Lease names of shared locks, by lock name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names(pub(crate) BTreeMap<String, String>);

impl Names {
    pub(crate) fn shared(&self, key: &str) -> Option<&str> {
        self.0.get(lock_name(key)?).map(String::as_str)
    }

    pub(crate) fn of(&self, key: &str) -> String {
        self.shared(key).map_or_else(|| hashed(key), str::to_owned)
    }

    /// Returns the keys of the shared locks that start with `prefix`.
    pub(crate) fn shared_keys(&self, prefix: &str) -> Vec<String> {
        let Some((root, _)) = prefix.split_once('/') else { return Vec::new() };
        let keys = self.0.keys().map(|name| format!("{root}/lock/{name}"));
        keys.filter(|key| key.starts_with(prefix)).collect()
    }

    pub(crate) fn check(&self) -> Result<()> {
        for (lock, lease) in &self.0 {
            check_name("Lease", lease)?;
            if let Some((other, _)) = self.0.iter().find(|other| other.0 > lock && other.1 == lease)
            {
                return Err(StoreError::rejected(format!(
                    "the locks {lock:?} and {other:?} share the Lease {lease:?}: give each its own"
                )));
            }
        }
        Ok(())
    }
}

pub(crate) fn digest(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

pub(crate) fn hashed(key: &str) -> String {
    format!("quorumlock-{}", digest(key))
}

/// Returns the value of [`PREFIX_LABEL`] for the keys that start with `text`, if they all have one.
pub(crate) fn prefix_label(text: &str) -> Option<String> {
    Some(digest(text.split_once('/')?.0).chars().take(16).collect())
}

/// Accepts an RFC 1123 subdomain. Any other name could change the meaning of a request's path.
pub(crate) fn check_name(kind: &str, name: &str) -> Result<()> {
    let is_label = |label: &str| {
        label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && !(label.is_empty() || label.starts_with('-') || label.ends_with('-'))
    };
    if name.len() <= 253 && name.split('.').all(is_label) {
        return Ok(());
    }
    Err(StoreError::rejected(format!(
        "{name:?} is not a valid {kind} name: use lowercase letters, digits and inner hyphens"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients that disagree on a name do not exclude each other.
    #[test]
    fn names_are_stable() {
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(hashed("abc"), format!("quorumlock-{digest}"));
        assert_eq!(prefix_label("abc/lock/a").as_deref(), Some("ba7816bf8f01cfea"));
    }
}
