//! Maps the keys of a store to paths in Consul's key-value store.

use std::{collections::BTreeMap, fmt::Write};

use quorumlock::store::lock_name;

#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The folder of all keys that are not shared.
    pub(crate) folder: String,
    /// The paths of the locks that are shared with `consul lock`, by name.
    pub(crate) shared: BTreeMap<String, String>,
}

impl Layout {
    pub(crate) fn path(&self, key: &str) -> String {
        self.shared_path(key).map_or_else(|| self.tree(key), str::to_owned)
    }

    pub(crate) fn shared_path(&self, key: &str) -> Option<&str> {
        self.shared.get(lock_name(key)?).map(String::as_str)
    }

    /// Returns the keys of the shared locks that start with `prefix`.
    pub(crate) fn shared_keys(&self, prefix: &str) -> Vec<String> {
        let Some((key_prefix, _)) = prefix.split_once('/') else { return Vec::new() };
        let keys = self.shared.keys().map(|name| format!("{key_prefix}/lock/{name}"));
        keys.filter(|key| key.starts_with(prefix)).collect()
    }

    /// Returns the start of the paths of all unshared keys that start with `prefix`.
    ///
    /// The escaping preserves prefixes, so Consul filters a listing. It leaves no empty or dot
    /// segments, which HTTP clients and servers would normalize.
    pub(crate) fn tree(&self, prefix: &str) -> String {
        let mut path = format!("{}/", self.folder);
        for byte in prefix.bytes() {
            let is_separator = byte == b'/' && !path.ends_with('/');
            if byte.is_ascii_alphanumeric() || byte == b'-' || is_separator {
                path.push(byte.into());
            } else {
                write!(path, "_{byte:02x}").ok();
            }
        }
        path
    }
}
