//! Resources that refuse stale fencing tokens.
//!
//! **A token that no resource checks protects nothing.** A holder that was paused beyond its validity wakes up and
//! writes. Only the resource can stop it.
//!
//! A resource remembers the largest token that it has seen, its *fence*. It refuses smaller tokens. It accepts an equal
//! one, because a holder may write twice.
//!
//! - [`memory`]: resources in the memory of this process.
//! - [`redis`]: values in Redis, written by scripts that check the fence.
//! - `postgres`, with the feature of that name: resources that a transaction writes.
//!
//! The check and the write must be one step. `docs/guarantees.md` says what else makes a fence useless, and has the
//! plain SQL.

pub mod memory;
pub mod redis;
#[cfg(feature = "postgres")]
#[cfg_attr(docsrs, doc(cfg(feature = "postgres")))]
pub mod postgres;

use crate::types::fencing_token::FencingToken;

/// A fencing token that came too late. Nothing was written.
///
/// The resource has seen a larger token: another client holds the lock, or has held it since. Do not try again with
/// this token. Your own resources can return this error as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("fencing token {presented} is stale: the resource has seen {newest}")]
pub struct StaleToken {
    /// The token that was refused.
    pub presented: FencingToken,
    /// The largest token that the resource has seen.
    pub newest: FencingToken,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_both_tokens() {
        let (presented, newest) = (FencingToken::new(33), FencingToken::new(34));
        let text = StaleToken { presented, newest }.to_string();
        assert_eq!(text, "fencing token 33 is stale: the resource has seen 34");
    }
}
