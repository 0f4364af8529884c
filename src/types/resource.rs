//! Lock names and their keys.

use std::{fmt, sync::Arc};

use super::options::OptionsError;

/// The longest legal name, in bytes.
pub(crate) const MAX_LEN: usize = 1024;

/// Validates a lock name or the key of a completion record.
pub(crate) fn check_name(name: &str) -> Result<(), OptionsError> {
    match name.len() {
        0 => Err(OptionsError::ResourceEmpty),
        1..=MAX_LEN => Ok(()),
        len => Err(OptionsError::ResourceTooLong { len, max: MAX_LEN }),
    }
}

/// Validates a name to which a recipe appends `suffix_len` bytes.
pub(crate) fn check_stem(name: &str, suffix_len: usize) -> Result<(), OptionsError> {
    let len = name.len();
    let max = MAX_LEN.saturating_sub(suffix_len);
    if len > max { Err(OptionsError::ResourceTooLong { len, max }) } else { check_name(name) }
}

/// A validated lock name and its key.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Resource {
    /// Ends with the name, which starts at byte `name_at`.
    lock_key: Key,
    name_at: usize,
}

impl Resource {
    /// `lock_key` must end with `name`.
    pub(crate) fn new(lock_key: Key, name: &str) -> Result<Self, OptionsError> {
        check_name(name)?;
        let name_at = lock_key.0.len().saturating_sub(name.len());
        Ok(Self { lock_key, name_at })
    }

    pub(crate) fn name(&self) -> &str {
        self.lock_key.0.get(self.name_at..).unwrap_or_default()
    }

    /// The key that is set on each node while the resource is locked.
    pub(crate) fn lock_key(&self) -> &Key {
        &self.lock_key
    }
}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.name(), f)
    }
}

/// A key on a node, including its prefix. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Arc<str>);

impl Key {
    /// Creates a key, for driving a [`Node`](crate::node::Node) directly.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self(Arc::from(name))
    }

    /// Returns the full key.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_and_overlong_names_are_rejected() {
        assert!(matches!(check_name(""), Err(OptionsError::ResourceEmpty)));
        assert!(check_name(&"x".repeat(MAX_LEN)).is_ok());
        assert!(matches!(
            check_name(&"x".repeat(MAX_LEN + 1)),
            Err(OptionsError::ResourceTooLong { len: 1025, max: 1024 })
        ));
    }

    #[test]
    fn name_is_the_end_of_the_key() {
        for key in ["shop:lock:é:42", "é:42"] {
            assert_eq!(Resource::new(Key::new(key), "é:42").unwrap().name(), "é:42");
        }
    }
}
