//! Encodes and decodes a read of many keys.

use std::time::Duration;

use super::remaining_ttl;
use crate::types::Key;

/// The value and remaining TTL of each key that exists.
pub(crate) type Values = Vec<Option<(String, Duration)>>;

pub(crate) const fn script() -> &'static str {
    include_str!("lua/read_keys.lua")
}

/// One call of [`script`].
#[derive(Clone, Debug)]
pub(crate) struct KeyRead {
    pub(crate) keys: Vec<Key>,
    pub(crate) with_ttl: bool,
}

impl KeyRead {
    pub(crate) fn arguments(&self) -> [String; 2] {
        [self.keys.len().to_string(), if self.with_ttl { "ttl" } else { "" }.to_owned()]
    }

    /// Returns `None` if the reply is malformed.
    pub(crate) fn parse(&self, reply: &[String]) -> Option<Values> {
        let (count, found) = reply.split_first()?;
        if count.parse() != Ok(self.keys.len()) {
            return None;
        }

        let mut values = vec![None; self.keys.len()];
        for key in found.chunks(3) {
            let [position, pttl, value] = key else { return None };
            let index = position.parse::<usize>().ok()?.checked_sub(1)?;
            let remaining = remaining_ttl(pttl.parse().ok()?);
            *values.get_mut(index)? = remaining.map(|remaining| (value.clone(), remaining));
        }
        Some(values)
    }
}
