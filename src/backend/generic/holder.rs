//! The text of a lock's holder: `<identity> <owner ID>[.<retry>]`.
//!
//! Any other text belongs to the client of another library.

use std::time::Duration;

use crate::{
    backend::store::Stored,
    types::{Holder, OwnerId},
};

/// Each retry of an acquisition is a new holder to the store, so that a quarantine refuses it even
/// if an unanswered earlier write has survived.
pub(super) fn format(identity: &str, owner: OwnerId, retry: u32) -> String {
    match retry {
        0 => format!("{identity} {owner}"),
        _ => format!("{identity} {owner}.{retry}"),
    }
}

pub(super) fn parse(holder: &str) -> Option<(&str, OwnerId)> {
    let (identity, rest) = holder.rsplit_once(' ')?;
    let owner = rest.split('.').next()?;
    Some((identity, OwnerId::parse(owner)?))
}

pub(super) fn owner_of(lock: &Stored) -> Option<OwnerId> {
    let (_, owner) = parse(lock.entry.holder.as_ref()?)?;
    Some(owner)
}

/// Describes the holder `text`, without its waiters and age.
pub(super) fn describe(text: &str, remaining: Duration, is_reader: bool) -> Holder {
    Holder {
        owner: text.to_owned(),
        identity: parse(text).map_or(text, |(identity, _)| identity).to_owned(),
        remaining,
        waiters: None,
        requested_ago: None,
        is_reader,
    }
}
