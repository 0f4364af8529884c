//! A client's limited upload bandwidth, which all of its connections share.

use std::time::Duration;

use fred::types::Value;
use tokio::time::Instant;

use super::wire::Request;
use crate::{
    backend::redis::{
        protocol::{read_keys, script::Script},
        transport::request::Encoder,
    },
    types::Key,
};

/// The length of a digest or a `run_id`.
const ID_LENGTH: usize = 40;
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

/// Returns the size of the lock operations, reads or lock script in a request. Other commands are free.
fn size(request: &Request) -> usize {
    let id = "0".repeat(ID_LENGTH);
    let encoder = Encoder { digest: &id, channel: None, is_mirrored: false };

    let arguments = match request {
        Request::Call { operation, marker_id, .. } => {
            encoder.request(1, operation, marker_id).map(|(_, arguments)| arguments)
        }
        Request::Batch { operations, marker_id, .. } => encoder.lock_call(1, operations, marker_id),
        Request::Inspect { scope, .. } if scope.scripts => {
            Some(vec![Value::from(Script::Lock.text_for(&id))])
        }
        Request::Holder { key, .. } => {
            Some(["PTTL", key.as_str(), "GET", key.as_str()].map(Value::from).into())
        }
        Request::ReadKeys { read, .. } => {
            let keys = read.keys.iter().map(Key::as_str);
            Some(keys.chain([read_keys::script()]).map(Value::from).collect())
        }
        Request::Inspect { .. } | Request::Hello { .. } | Request::Mark { .. } | Request::Close => {
            None
        }
    };
    let lengths = arguments.iter().flatten().map(|value| value.as_bytes().map_or(0, <[u8]>::len));
    lengths.map(|length| length.saturating_add(FRAMING)).sum()
}
