//! A cache of the optional commands that a server has recently refused.

use std::{collections::BTreeMap, sync::atomic::AtomicU32, time::Duration};

use tokio::time::Instant;

use crate::runtime::{Mutex, MutexGuard};

/// How long a refusal is cached. Redis merges equal denials that are less than 60 s apart, so
/// periodic retries occupy a single entry in its ACL log.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The time of each command's latest refusal, shared by all connections to one node.
#[derive(Debug, Default)]
pub(super) struct Forbidden {
    refusals: Mutex<BTreeMap<&'static str, Instant>>,
    /// The number of consecutive `SUBSCRIBE` commands that did not succeed.
    pub(super) failed_subscriptions: AtomicU32,
}

impl Forbidden {
    pub(super) fn has(&self, command: &str) -> bool {
        self.has_within(command, RETRY_AFTER)
    }

    /// Whether the command was refused less than `period` ago.
    pub(super) fn has_within(&self, command: &str, period: Duration) -> bool {
        self.refusals().get(command).is_some_and(|refused| refused.elapsed() < period)
    }

    /// Records a refusal, and returns whether it is the first for this command.
    pub(super) fn insert(&self, command: &'static str) -> bool {
        self.refusals().insert(command, Instant::now()).is_none()
    }

    fn refusals(&self) -> MutexGuard<'_, BTreeMap<&'static str, Instant>> {
        self.refusals.lock()
    }
}
