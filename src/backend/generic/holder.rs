//! The text of a lock's holder: `<identity> <owner ID>[.<retry>]`.
//!
//! Any other text belongs to the client of another library.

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

/// Returns the holder of a lock that has not expired.
pub(super) fn describe(lock: &Stored) -> Option<Holder> {
    let text = lock.entry.holder.as_deref()?;
    if lock.remaining().is_zero() {
        return None;
    }

    Some(Holder {
        owner: text.to_owned(),
        identity: parse(text).map_or(text, |(identity, _)| identity).to_owned(),
        remaining: lock.remaining(),
        waiters: None,
        requested_ago: None,
    })
}
