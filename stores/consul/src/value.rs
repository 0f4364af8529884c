//! The stored form of an entry, and the rules for its age.
//!
//! Consul does not report when a key was written, so a value carries its writer's clock. That clock
//! alone never ends a lock:
//!
//! 1. Each write of a lock creates or renews a session, which then lasts for at least the TTL. While
//!    the session exists, the age is zero.
//! 2. A session ends early if its node is deregistered. The entry therefore keeps its holder, and
//!    expires only when the clocks agree that the session would have expired anyway.
//! 3. If the clocks are wrong as well, the session's lock-delay refuses new holders. It is also the
//!    only protection against `consul lock`, which ignores the value.
//! 4. The lock-delay also refuses a new session of the current holder, which then renews an unshared
//!    lock without one. The age of that entry is always zero. The next renewal or sweep after the
//!    lock-delay attaches a session again.

use std::time::{Duration, SystemTime};

use base64::{Engine, engine::general_purpose::STANDARD};
use quorumlock::store::{Entry, Kind, Stored};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::Pair;

/// The flags that `consul lock` sets, and requires of an existing key.
pub(crate) const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
const MIN_SESSION_TTL: Duration = Duration::from_secs(10);
pub(crate) const MAX_SESSION_TTL: Duration = Duration::from_hours(24);
pub(crate) const MAX_LOCK_DELAY: Duration = Duration::from_mins(1);
/// The TTL of a foreign entry, because the renewals of `consul lock` do not change its version.
const UNLIMITED: Duration = Duration::from_hours(36_500 * 24);

#[derive(Serialize, Deserialize)]
struct Document {
    key: String,
    holder: Option<String>,
    ttl_ms: u64,
    data: String,
    written_ms: u64,
    /// Identifies a foreign holder that has kept this value.
    session: Option<String>,
    /// The previous version. Consul would keep the index if a `cas` wrote an identical value.
    replaces: Option<u64>,
}

pub(crate) fn session_ttl(ttl: Duration) -> Duration {
    ttl.clamp(MIN_SESSION_TTL, MAX_SESSION_TTL)
}

/// No work runs under a detached lock, and a delay would keep its ticket from being resumed.
pub(crate) fn lock_delay(entry: &Entry) -> Duration {
    if entry.kind() == Kind::Detached { Duration::ZERO } else { entry.ttl.min(MAX_LOCK_DELAY) }
}

pub(crate) fn encode(
    key: &str,
    replaces: Option<u64>,
    entry: &Entry,
    session: Option<&str>,
    now: SystemTime,
) -> String {
    let document = Document {
        key: key.to_owned(),
        holder: entry.holder.clone(),
        ttl_ms: millis(entry.ttl),
        data: entry.data.clone(),
        // Rounded up, so that the age is a lower bound.
        written_ms: unix_ms(now).saturating_add(1),
        session: session.map(str::to_owned),
        replaces,
    };
    STANDARD.encode(json!(document).to_string())
}

/// Returns the key and entry that this crate wrote, or `None` after a foreign write.
pub(crate) fn decode(pair: &Pair, now: SystemTime, skew: Duration) -> Option<(String, Stored)> {
    let document = parse(pair)?;
    if pair.session.is_some() && pair.session != document.session {
        return None;
    }
    let entry = Entry::new(document.holder, Duration::from_millis(document.ttl_ms), document.data);
    let unadjusted = Duration::from_millis(unix_ms(now).saturating_sub(document.written_ms));
    let elapsed = unadjusted.saturating_sub(skew);
    // Consul expires a session after twice its TTL, and then starts the lock-delay.
    let blocked = session_ttl(entry.ttl).saturating_mul(2).saturating_add(lock_delay(&entry));
    let age = match entry.kind() {
        _ if pair.session.is_some() => Duration::ZERO,
        Kind::Lock if document.session.is_none() => Duration::ZERO,
        Kind::Lock => elapsed.saturating_sub(blocked.saturating_sub(entry.ttl)),
        _ => elapsed,
    };
    let is_blocking = entry.kind() == Kind::Lock || pair.session.is_some();
    let lifetime = if is_blocking { blocked.saturating_add(skew) } else { Duration::ZERO };
    let stored = Stored::new(entry, pair.modify_index, age);
    Some((document.key, stored.with_blocks_for(lifetime.saturating_sub(unadjusted))))
}

/// Returns whether a lock was written without a session, so that it does not expire.
pub(crate) fn is_sessionless(pair: &Pair) -> bool {
    parse(pair).is_some_and(|document| document.holder.is_some() && document.session.is_none())
}

/// Describes a key that another client wrote. It never expires.
pub(crate) fn foreign(pair: &Pair) -> Stored {
    let holder = match &pair.session {
        Some(session) => Some(format!("consul-session:{session}")),
        None if pair.flags == LOCK_FLAGS => None,
        // A semaphore of `consul lock -n`, or unrelated data.
        None => Some("consul-key-that-is-not-a-lock".to_owned()),
    };
    Stored::new(Entry::new(holder, UNLIMITED, ""), pair.modify_index, Duration::ZERO)
}

fn parse(pair: &Pair) -> Option<Document> {
    serde_json::from_slice(&STANDARD.decode(pair.value.as_ref()?).ok()?).ok()
}

fn unix_ms(time: SystemTime) -> u64 {
    millis(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}
