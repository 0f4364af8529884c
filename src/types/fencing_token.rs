//! Fencing tokens.

use std::{
    fmt,
    num::{ParseIntError, TryFromIntError},
    str::FromStr,
};

/// Clock-based floors count from September 2020, at `FLOORS_PER_MS` tokens per millisecond.
pub(crate) const FLOORS_SINCE_MS: u64 = 1_600_000_000_000;
pub(crate) const FLOORS_PER_MS: u64 = 1 << 11;

/// Returns the floor for tokens at a Unix time, which keeps them increasing after data loss.
pub(crate) fn floor_at(unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(FLOORS_SINCE_MS).saturating_mul(FLOORS_PER_MS)
}

/// A number that orders the holders of a lock: a later holder has a greater token.
///
/// A token only protects your data if the storage records the greatest token it has seen and
/// rejects smaller ones. The [`fenced`](crate::fenced) module provides such checks.
///
/// With the `serde` feature, a token is serialized as a plain number.
///
/// # Conversions
///
/// A token converts to and from decimal text, `u64` and `i64`, which is SQL's `bigint`. Like
/// [`new`](Self::new), the conversions do not enforce [`MAX`](Self::MAX).
///
/// ```
/// use quorumlock::FencingToken;
///
/// let token: FencingToken = "34".parse()?;
/// assert_eq!(token, FencingToken::from(34));
/// assert_eq!(i64::try_from(token)?, 34);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct FencingToken(u64);

impl FencingToken {
    /// The largest token, 2^53 - 1. Lua arithmetic in Redis is exact up to this value.
    pub const MAX: Self = Self((1 << 53) - 1);

    /// Creates a token from a number, such as one read from storage or received in a request.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the token as a number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Parses a stored counter, rejecting values above [`FencingToken::MAX`].
pub(crate) fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| *number <= FencingToken::MAX.get())
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for FencingToken {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl From<u64> for FencingToken {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.0
    }
}

/// Fails if the number is negative.
impl TryFrom<i64> for FencingToken {
    type Error = TryFromIntError;

    fn try_from(number: i64) -> Result<Self, Self::Error> {
        u64::try_from(number).map(Self)
    }
}

/// Succeeds for every token that a lock issues.
impl TryFrom<FencingToken> for i64 {
    type Error = TryFromIntError;

    fn try_from(token: FencingToken) -> Result<Self, Self::Error> {
        Self::try_from(token.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_ordered_and_shown_as_numbers() {
        assert!(FencingToken::new(9) < FencingToken::new(10));
        assert_eq!(FencingToken::MAX.to_string(), "9007199254740991");
        assert_eq!(number("9007199254740991"), Some(FencingToken::MAX.get()));
        assert_eq!(number("9007199254740992"), None);
    }

    #[test]
    fn conversions_round_trip_and_never_wrap() {
        for token in [FencingToken::from(0), FencingToken::from(34), FencingToken::MAX] {
            assert_eq!(token.to_string().parse(), Ok(token));
            assert_eq!(FencingToken::from(u64::from(token)), token);
            assert_eq!(i64::try_from(token).and_then(FencingToken::try_from), Ok(token));
        }
        for text in ["", "-1", " 34", "1.0", "0x22", "18446744073709551616"] {
            text.parse::<FencingToken>().expect_err(text);
        }
        FencingToken::try_from(-1_i64).unwrap_err();
        i64::try_from(FencingToken::new(u64::MAX)).unwrap_err();
    }

    #[cfg(feature = "serde")]
    #[test]
    fn a_token_is_serialized_as_a_plain_number() {
        for token in [FencingToken::new(0), FencingToken::new(34), FencingToken::MAX] {
            let text = serde_json::to_string(&token).unwrap();
            assert_eq!(text, token.to_string());
            assert_eq!(serde_json::from_str::<FencingToken>(&text).unwrap(), token);
        }
        for text in ["-1", "1.0", "1e3", "\"34\"", "null", "[34]"] {
            serde_json::from_str::<FencingToken>(text).expect_err(text);
        }
    }
}
