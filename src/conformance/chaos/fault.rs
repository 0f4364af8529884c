//! Describes a fault by its effects, so that the checker needs no knowledge of any deployment.

use serde::{Deserialize, Serialize};

/// The name of the crash or failover that the tests of a store provide.
pub const DISRUPTION: &str = "disruption";

/// What a fault may do according to the guarantees.
///
/// Each effect excuses some violations, so declare as few as the guarantees allow. A fault that must
/// be harmless, such as `SCRIPT FLUSH` or the eviction of a protected lock, has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Requests are delayed, lost or rejected while the fault lasts.
    Stall,
    /// Even reads fail, so the clients must slow down to a few requests per second. It excuses nothing.
    Refusal,
    /// Requests fail at random, so `is_ready` may return either result.
    Intermittent,
    /// Requests take longer than the node timeout, but not too long to renew a lock.
    Latency,
    /// Redis serves every request, but the network delays the replies as an overload would.
    LateReplies,
    /// The nodes start a quarantine, which also ends their tickets.
    Quarantine,
    /// The nodes may lose a held lock in a way that prevents the holder from reclaiming it.
    LostLocks,
    /// The nodes may lose job records, or return to older ones.
    LostRecords,
    /// An operator deletes or empties an SQLite file, which a new client of 0.2.0 does not detect.
    DeletedFile,
    /// A restore or a repeated Redis request can make a used ticket valid again.
    RevivedTickets,
    /// Requests may run twice, or after a later request of the same client.
    Reordering,
    /// A wall clock jumps forward.
    ClockJump,
    /// A wall clock is set back, by at most the length of the schedule.
    ClockSetBack,
    /// The guarantees list the fault as a risk of two holders.
    UndetectedLoss,
    /// etcd's leader is paused for longer than the lease of a client of 0.2.0 has left.
    PausedLeader,
    /// A plain address leads to a new master, while the old one still accepts writes.
    MovedAddress,
    /// An operator frees a lock.
    ForcedRelease,
    /// The client's process is killed.
    Killed,
}

/// One injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub name: String,
    pub effects: Vec<Effect>,
    /// The affected nodes. A deployment with one master is one node, and its replicas are none.
    pub nodes: Vec<usize>,
    /// The only affected client, if the others are not affected.
    pub client: Option<u32>,
    /// The only affected lock, if the others are not affected.
    pub lock: Option<String>,
}

impl Fault {
    pub fn has(&self, effect: Effect) -> bool {
        self.effects.contains(&effect)
    }
}
