//! Encodes values for statements. Only integers, booleans and hexadecimal digits are ever interpolated.

use std::{fmt, sync::Arc};

/// Text that is displayed as a `bytea` literal, whatever the server's encoding and string syntax.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Bytea(pub(super) Arc<str>);

impl fmt::Display for Bytea {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.0.bytes().flat_map(|byte| [byte >> 4, byte & 15]);
        let hex: String = digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect();
        write!(f, "E'\\\\x{hex}'::bytea")
    }
}

/// Decodes the result of `encode(value, 'hex')`.
pub(super) fn from_hex(hex: &str) -> String {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    let bytes: Vec<u8> = hex.as_bytes().chunks(2).filter_map(byte).collect();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Makes the current transaction durable. Usable as an extra column.
pub(super) const DURABLE: &str = "set_config('synchronous_commit', 'on', true)";
