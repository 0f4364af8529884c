//! The mirror: a hash without a TTL that holds a copy of every lock and job record on a server that
//! can evict keys.
//!
//! `mirror_basics.lua` describes the hash. A client that mirrors passes it to every call of the
//! lock script, and accesses other keys through [`MIRROR_COMMANDS`](super::script::MIRROR_COMMANDS).
//!
//! Each operation first restores a missing key from its unexpired entry. Grants, hand-offs and
//! renewals write the entry, and an entry that no longer matches its key is deleted. The entry also
//! keeps the highest sequence number, because the queue that identifies duplicates can be evicted.
//! Inspections and one grant in 16 remove a page of expired entries.
//!
//! Nothing is evicted while a script runs, so the script never mistakes an evicted lock for a free one.
//!
//! A client mirrors unless `INFO` rules out eviction, and also if the node's marker names a mirror.
//! Adding that name changes the marker's ID, which stops unmirrored votes.

use std::sync::{
    OnceLock,
    atomic::{AtomicU8, Ordering},
};

use super::{FleetKeys, Inspection, Marker, SCAN_START};
use crate::types::{Key, fencing_token};

/// The ACL permissions that a client needs to use the mirror.
pub(crate) const MIRROR_PERMISSIONS: &str = "+time +hmget +hset +hdel +hscan";
/// Precedes the cursor in the second part of a scan, which covers the evicted keys.
const MIRROR_CURSOR: &str = "m";

/// Whether a client mirrors on one node, as of its latest inspection. This outlasts a connection,
/// because the next one sends pending releases before it is inspected.
#[derive(Debug, Default)]
pub(crate) struct Mirroring {
    keys: OnceLock<FleetKeys>,
    /// A [`Mode`].
    mode: AtomicU8,
}

#[derive(Clone, Copy)]
enum Mode {
    Uninspected,
    Off,
    On,
    /// Other clients use the mirror, but this one cannot.
    Denied,
}

impl From<Mode> for u8 {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Uninspected => 0,
            Mode::Off => 1,
            Mode::On => 2,
            Mode::Denied => 3,
        }
    }
}

impl Mirroring {
    pub(crate) fn fleet_keys(&self) -> Option<&FleetKeys> {
        self.keys.get()
    }

    fn is(&self, mode: Mode) -> bool {
        self.mode.load(Ordering::Acquire) == u8::from(mode)
    }

    /// Returns the mirror's key while the client mirrors.
    pub(crate) fn key(&self) -> Option<&Key> {
        let keys = self.keys.get()?;
        if self.is(Mode::On) { Some(&keys.mirror) } else { None }
    }

    /// Whether the mirror would undo this client's deletions.
    pub(crate) fn is_denied(&self) -> bool {
        self.is(Mode::Denied)
    }

    /// Whether reading `key` should mirror it. Completion records can be older than the mirror.
    pub(crate) fn adopts(&self, key: &Key) -> bool {
        let Some(keys) = self.keys.get() else { return false };
        let name = key.as_str().strip_prefix(keys.prefix.as_str());
        !keys.is_read_only && name.is_some_and(|name| name.starts_with("done:"))
    }

    pub(crate) fn set_keys(&self, keys: &FleetKeys) {
        self.keys.get_or_init(|| keys.clone());
    }

    /// Returns the fleet's keys if the node has not been inspected yet.
    pub(crate) fn uninspected(&self) -> Option<&FleetKeys> {
        let keys = self.keys.get()?;
        if self.is(Mode::Uninspected) { Some(keys) } else { None }
    }

    pub(crate) fn update(&self, keys: &FleetKeys, info: &Inspection) {
        self.set_keys(keys);
        self.mode.store(Mode::of(info, keys).into(), Ordering::Release);
    }

    /// As [`update`](Self::update), unless an inspection has finished in the meantime.
    pub(crate) fn assume(&self, keys: &FleetKeys, info: &Inspection) {
        let old = Mode::Uninspected.into();
        let new = Mode::of(info, keys).into();
        self.mode.compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire).ok();
    }
}

impl Mode {
    fn of(info: &Inspection, keys: &FleetKeys) -> Self {
        match &info.mirror {
            Some(_) => Self::On,
            None if info.is_mirror_denied(keys) => Self::Denied,
            None => Self::Off,
        }
    }
}

impl Inspection {
    /// Whether to inspect the mirror. Raw keys are shared with other libraries, which do not mirror.
    pub(crate) fn needs_mirror(&self, keys: &FleetKeys) -> bool {
        (self.may_evict || self.names_mirror()) && self.is_master && !keys.is_raw
    }

    /// Whether other clients use the mirror, but this one cannot. They would restore what it deletes.
    pub(crate) fn is_mirror_denied(&self, keys: &FleetKeys) -> bool {
        let is_in_use = self.needs_mirror(keys) && self.names_mirror() && !self.is_mirror_drained;
        is_in_use && self.mirror.is_none()
    }

    fn names_mirror(&self) -> bool {
        self.parsed_marker().is_some_and(|marker| marker.mirror_id.is_some())
    }

    fn parsed_marker(&self) -> Option<Marker> {
        self.marker.as_deref().and_then(Marker::parse)
    }

    /// Describes how eviction can disrupt locking, and what to change.
    pub(crate) fn eviction_problem(&self, is_mirrored: bool) -> Option<&'static str> {
        if self.eviction.as_ref().is_some_and(|policy| policy.starts_with("allkeys")) {
            Some(
                "may evict the lock state, which pauses locking and can lose job records: CONFIG SET \
                 maxmemory-policy volatile-lru, or CONFIG SET maxmemory-policy noeviction",
            )
        } else if self.may_evict && !is_mirrored {
            Some(
                "may evict locks, which allows two holders: grant +time +hmget +hset +hdel +hscan, \
                 allow TIME in scripts and avoid raw keys, or CONFIG SET maxmemory-policy noeviction",
            )
        } else if self.may_evict && self.eviction.as_deref() == Some("volatile-ttl") {
            Some(
                "evicts queues and token counters first, which delays waiters and fails some fenced \
                 acquisitions: CONFIG SET maxmemory-policy volatile-lru",
            )
        } else {
            None
        }
    }

    /// Returns the arguments of `inspect`. A client that is not read-only passes a `new_id`.
    pub(crate) fn mirror_inspection<'a>(&self, new_id: Option<&'a str>) -> [&'a str; 3] {
        // Only the quarantine after a restart abandons the mirror. Until then the policy may change back.
        let has_restarted = self.parsed_marker().is_some_and(|marker| marker.run_id != self.run_id);
        let mode = if has_restarted && !self.may_evict {
            "drain"
        } else if self.names_mirror() {
            ""
        } else {
            "reuse"
        };
        ["inspect", new_id.unwrap_or_default(), mode]
    }

    /// Records the reply to `inspect`. Returns `None` if it is malformed.
    pub(crate) fn note_mirror(&mut self, reply: &str) -> Option<()> {
        let stored = reply.strip_prefix("mirror")?;
        let words: Vec<_> = stored.split_whitespace().collect();
        self.is_mirror_drained = matches!(words.last(), Some(&("drained" | "unusable")));
        if let [id, max, ..] = &*words {
            self.mirror = Some((*id).to_owned());
            let mirrored_max = fencing_token::number(max).unwrap_or(0);
            self.max = self.max.map(|own| own.max(mirrored_max));
        }
        Some(())
    }
}

/// Returns the mirror's own cursor if a scan has reached the mirror.
pub(crate) fn mirror_cursor(cursor: &str) -> Option<&str> {
    cursor.strip_prefix(MIRROR_CURSOR)
}

/// Returns the cursor that follows `cursor`, for which the server returned `next`.
///
/// The mirror is scanned last, so that it covers the keys that were evicted during the scan.
pub(crate) fn next_cursor(cursor: &str, next: &str, is_mirrored: bool) -> Option<String> {
    let is_in_mirror = mirror_cursor(cursor).is_some();
    if next != SCAN_START {
        let prefix = if is_in_mirror { MIRROR_CURSOR } else { "" };
        Some(format!("{prefix}{next}"))
    } else if is_mirrored && !is_in_mirror {
        Some(format!("{MIRROR_CURSOR}{SCAN_START}"))
    } else {
        None
    }
}
