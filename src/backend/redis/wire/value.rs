//! The successful replies of a server.

use std::{borrow::Cow, collections::BTreeMap};

use bytes::Bytes;

/// A reply as in RESP2, so a map is a list of its keys and values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Nil,
    Integer(i64),
    Bytes(Bytes),
    List(Vec<Self>),
}

impl Value {
    pub(crate) fn as_bytes(&self) -> Option<&[u8]> {
        let Self::Bytes(bytes) = self else { return None };
        Some(bytes)
    }

    /// Returns a string that is valid UTF-8, or the digits of an integer.
    pub(crate) fn as_text(&self) -> Option<Cow<'_, str>> {
        match self {
            Self::Bytes(bytes) => str::from_utf8(bytes).ok().map(Cow::Borrowed),
            Self::Integer(number) => Some(Cow::Owned(number.to_string())),
            Self::Nil | Self::List(_) => None,
        }
    }

    pub(crate) fn to_text(&self) -> Option<String> {
        self.as_text().map(Cow::into_owned)
    }

    /// Other lock libraries store random bytes, and escaping keeps their owners distinct.
    pub(crate) fn to_escaped_text(&self) -> Option<String> {
        self.to_text().or_else(|| Some(self.as_bytes()?.escape_ascii().to_string()))
    }

    /// Returns an integer, or a string of digits.
    pub(crate) fn as_integer(&self) -> Option<i64> {
        if let Self::Integer(number) = self { Some(*number) } else { self.as_text()?.parse().ok() }
    }

    pub(crate) fn as_list(&self) -> Option<&[Self]> {
        let Self::List(values) = self else { return None };
        Some(values)
    }

    /// Returns a map whose keys and values are all text.
    pub(crate) fn to_fields(&self) -> Option<BTreeMap<String, String>> {
        let (pairs, []) = self.as_list()?.as_chunks() else { return None };
        pairs.iter().map(|[name, value]| name.to_text().zip(value.to_text())).collect()
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Bytes(text.into())
    }
}
