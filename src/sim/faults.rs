//! Network faults between one client and one node, and the record of a fault that breaks an assumption.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    ToServer,
    ToClient,
}

/// The latency and faults of the link between one client and one node.
///
/// Defaults to 1 ms each way and no faults. Losses spare the handshake, and most commands of an
/// inspection or an administrative call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkFaults {
    /// The minimum and maximum one-way latency in milliseconds. Latency is sampled per message, but
    /// messages on one connection stay in order.
    pub latency_ms: (u64, u64),
    /// The percentage of requests that are lost before reaching the node.
    pub lose_request: u8,
    /// The percentage of replies that are lost after the node has executed the request.
    pub lose_reply: u8,
    /// The percentage of requests that are delivered twice.
    pub duplicate_request: u8,
    /// The maximum delay of a duplicate in milliseconds. Later requests can overtake it.
    pub duplicate_delay_ms: u64,
    /// Buffers requests until this flag is cleared.
    pub block_requests: bool,
    /// Buffers replies until this flag is cleared.
    pub block_replies: bool,
}

impl Default for LinkFaults {
    fn default() -> Self {
        Self {
            latency_ms: (1, 1),
            lose_request: 0,
            lose_reply: 0,
            duplicate_request: 0,
            duplicate_delay_ms: 0,
            block_requests: false,
            block_replies: false,
        }
    }
}

impl LinkFaults {
    /// Returns a fault-free link with a one-way latency of `min..=max` milliseconds.
    #[must_use]
    pub fn latency(min: u64, max: u64) -> Self {
        Self { latency_ms: (min, max), ..Self::default() }
    }

    /// Returns a link that is blocked in both directions.
    #[must_use]
    pub fn partitioned() -> Self {
        Self { block_requests: true, block_replies: true, ..Self::default() }
    }

    pub(super) fn is_blocked(self, direction: Direction) -> bool {
        match direction {
            Direction::ToServer => self.block_requests,
            Direction::ToClient => self.block_replies,
        }
    }
}

/// A fault that violated one of the lock's safety assumptions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokenAssumption {
    /// The simulation time of the fault, measured from the creation of the cluster.
    pub at: Duration,
    /// The index of the affected node.
    pub node: usize,
    /// The fault, such as "a clock jumped".
    pub what: &'static str,
}
