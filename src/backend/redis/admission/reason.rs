//! The reason that is reported for a quarantine.

use std::{fmt, time::Duration};

use crate::{
    backend::{
        redis::{
            protocol::{MarkState, Marker, marker::Cause},
            safety::admission::{Fleet, InspectedNode, Observation},
        },
        status,
    },
    types::{DEFAULT_TTL, millis},
};

const DATA_LOSS: &str = "it may have lost locks in a restart, flush or failover";

/// From this TTL on, `fleet admit` saves enough time to be recommended.
const LONG_TTL: Duration = Duration::from_secs(30);

/// Why a node is quarantined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuarantineReason {
    /// Its marker is missing or stale.
    PossibleDataLoss,
    /// Its marker is missing or stale, and the fleet has used a long TTL.
    LongTtl { ttl_ms: u64 },
    /// No node has a trace of earlier locks, but the fleet cannot be proved to be new.
    FirstUseOrDataLoss,
    /// The fleet seems to be new.
    NewFleet,
    /// The fleet seems to be new, but the locks of a server's predecessor may still be held.
    YoungServer,
    /// Its own quarantine has elapsed, but the fleet's first admission also needs that of another node.
    LateNode,
    /// It can evict keys, and a client that does not mirror its locks began the quarantine.
    Evicts,
    /// It evicted keys before all locks were mirrored.
    FirstEviction,
    /// Its eviction count changed, although its current policy evicts nothing.
    CountChanged,
    /// It evicted the marker or the mirror.
    StateEvicted,
    /// A client has marked this server process under the name of another node.
    OtherName,
}

impl QuarantineReason {
    pub(crate) fn cause(self) -> Option<status::Cause> {
        if self == Self::YoungServer {
            return Some(status::Cause::YoungServer);
        }
        (self == Self::OtherName).then_some(status::Cause::OtherName)
    }
}

impl fmt::Display for QuarantineReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PossibleDataLoss => DATA_LOSS,
            Self::FirstUseOrDataLoss => {
                return write!(f, "it is empty: either this is its first use, or {DATA_LOSS}");
            }
            Self::LongTtl { ttl_ms } => {
                return write!(
                    f,
                    "it may have lost locks with a TTL of up to {} s, the longest that a client has \
                     used; if none is held, `quorumlock fleet admit` ends the quarantine early",
                    ttl_ms.div_ceil(1_000)
                );
            }
            Self::OtherName => {
                "a client has used this server under another node's name, and restarts the quarantine \
                 for as long as it runs; give each name in named_nodes the same server in every program"
            }
            Self::NewFleet => "no reachable node has been used for locks yet",
            Self::YoungServer => {
                "it has just started without data, so locks from before a restart may still be held"
            }
            Self::LateNode => {
                "the fleet looks new, and another node is missing or was late; let one \
                 locking client wait for 15 s, or longer if a TTL exceeds 10 s or a node is loading its data"
            }
            Self::Evicts => {
                "it can evict locks, and is used by a client that cannot protect them (an earlier release, \
                 raw keys, an ACL without +time +hmget +hset +hdel +hscan, or a server that forbids \
                 TIME in scripts): fix that, set maxmemory-policy noeviction, or accept the risk of \
                 two holders with allow_eviction(). Leave raw keys only as docs/migration.md describes"
            }
            Self::FirstEviction => {
                "it evicted keys before all locks were protected; later evictions cause no quarantine"
            }
            Self::CountChanged => {
                "its eviction count has changed, under an earlier maxmemory-policy or through CONFIG RESETSTAT"
            }
            Self::StateEvicted => {
                "it evicted this library's own state, or was flushed: set maxmemory-policy volatile-lru \
                 or noeviction"
            }
        })
    }
}

impl Fleet {
    /// Whether the node's marker shows that clients disagree on its name. Returns `None` if it
    /// shows neither that nor an admission, because such clients replace each other's markers.
    pub(super) fn has_other_name(&self, index: usize, observed: &Observation) -> Option<bool> {
        let marker = observed.marker.as_ref()?;
        let is_same_server =
            self.members == marker.members && observed.info.run_id == marker.run_id;
        if is_same_server && self.names.get(index) != Some(&marker.node) {
            return Some(true);
        }
        (marker.state == MarkState::Admitted).then_some(false)
    }
}

impl InspectedNode<'_> {
    /// All databases of a server share its script cache, so a second one looks like a flushed first one.
    fn may_be_first_use(self) -> bool {
        !self.fleet.is_existing
            && self.view.largest() == 0
            && self.view.ttls.longest_recorded() == 0
    }

    /// Returns the most specific reason for the quarantine under this waiting marker.
    pub(super) fn why(self, marker: &Marker) -> QuarantineReason {
        // A bootstrap is the first admission of a fleet that looks new. If a server has only just started,
        // the node also waits out the locks that the server's predecessor may have granted.
        let quarantine_ttl_ms = marker.max_ttl_ms;
        let has_seen_admitted_node = self.view.known.is_some();
        let is_bootstrap = quarantine_ttl_ms == 0 && !has_seen_admitted_node;
        if is_bootstrap {
            return match self.fleet.predecessor_ttl(self.view) {
                Some(_) => QuarantineReason::YoungServer,
                None => QuarantineReason::NewFleet,
            };
        }
        // `is_young` marks an ordinary quarantine that includes the wait for a predecessor. That wait is
        // at most `DEFAULT_TTL`, so a longer quarantine has another cause.
        if marker.is_young() && quarantine_ttl_ms <= millis(DEFAULT_TTL) {
            return QuarantineReason::YoungServer;
        }

        let quarantine = self.fleet.with_drift(Duration::from_millis(quarantine_ttl_ms));
        let has_elapsed = self.observed.waited_by(self.at.now) >= quarantine;
        if has_elapsed && self.fleet.awaits_first_admission(self.view) {
            return QuarantineReason::LateNode;
        }

        // Markers from earlier releases record no cause. Assume eviction if the server has evicted
        // keys, or if the marker names a mirror (the hash that backs up evictable locks): those
        // releases mistake the marker of a mirroring client for a changed eviction count.
        let suggests_eviction = self.observed.has_evicted() || marker.mirror_id().is_some();
        let assumed_cause = if suggests_eviction { Cause::KeysEvicted } else { Cause::DataLoss };

        match marker.cause().unwrap_or(assumed_cause) {
            Cause::StateEvicted => QuarantineReason::StateEvicted,
            Cause::KeysEvicted if marker.is_protected() => QuarantineReason::FirstEviction,
            Cause::KeysEvicted if self.observed.info.forbids_eviction() => {
                QuarantineReason::CountChanged
            }
            Cause::KeysEvicted => QuarantineReason::Evicts,
            Cause::DataLoss if quarantine_ttl_ms >= millis(LONG_TTL) => {
                QuarantineReason::LongTtl { ttl_ms: quarantine_ttl_ms }
            }
            Cause::DataLoss if self.may_be_first_use() => QuarantineReason::FirstUseOrDataLoss,
            Cause::DataLoss => QuarantineReason::PossibleDataLoss,
        }
    }
}
