//! A client's limited upload bandwidth, which all of its connections share.

use std::time::Duration;

use tokio::time::Instant;

use super::messages::Request;

/// The approximate size of the RESP framing of one argument.
const FRAMING: usize = 8;

#[derive(Debug)]
pub(super) struct Uplink {
    bytes_per_second: u32,
    /// When the last byte of the latest request leaves.
    busy_until: Instant,
}

impl Uplink {
    pub(super) fn new(bytes_per_second: u32) -> Self {
        Self { bytes_per_second, busy_until: Instant::now() }
    }

    /// Queues a request behind the earlier ones, and returns when it has left.
    pub(super) fn transmit(&mut self, request: &Request) -> Instant {
        let bytes = u64::try_from(size(request)).unwrap_or(u64::MAX);
        let duration = Duration::from_secs(bytes).checked_div(self.bytes_per_second);
        let start = self.busy_until.max(Instant::now());
        self.busy_until = start.checked_add(duration.unwrap_or_default()).unwrap_or(start);
        self.busy_until
    }
}

fn size(request: &Request) -> usize {
    let Request::Command(command) = request else { return 0 };
    command.arguments.iter().map(|argument| argument.len().saturating_add(FRAMING)).sum()
}
