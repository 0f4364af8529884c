//! Encodes values for statements. Only integers, booleans and hexadecimal digits are ever interpolated.

use std::{fmt, sync::Arc};

/// Text that is displayed as a `bytea` literal, whatever the server's encoding and string syntax.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Bytea(pub(super) Arc<str>);

impl fmt::Display for Bytea {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "E'\\\\x{}'::bytea", hex::encode(&*self.0))
    }
}

/// Decodes the result of `encode(value, 'hex')`.
pub(super) fn from_hex(digits: &str) -> String {
    String::from_utf8_lossy(&hex::decode(digits).unwrap_or_default()).into_owned()
}

/// Makes the current transaction durable. Usable as an extra column.
pub(super) const DURABLE: &str = "set_config('synchronous_commit', 'on', true)";
