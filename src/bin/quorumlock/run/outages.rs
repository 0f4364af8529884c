//! Reports unavailable nodes. An idle client sends no request that could fail, so the library logs no warning.

use std::{collections::BTreeSet, time::Duration};

use quorumlock::{Locker, NodeState};
use tokio::time::sleep;

use crate::{output::failure::note, settings::config::explain};

/// A node must be unavailable at two consecutive polls, so an immediate reconnect is not reported.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the messages per outage, because a cause can contain text that changes with every attempt.
const MAX_CAUSES: usize = 8;

/// Prints each cause of a node's outage once, and the recovery. Never resolves.
pub(super) async fn report<T>(locker: &Locker) -> T {
    let mut outages: Vec<Outage> = locker.nodes().iter().map(|_| Outage::default()).collect();
    loop {
        for (status, outage) in locker.nodes().iter().zip(&mut outages) {
            if let Some(change) = outage.observe(&status.state) {
                note(&format!("{} is {change}", status.node));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[derive(Default)]
struct Outage {
    has_begun: bool,
    reported: BTreeSet<String>,
}

impl Outage {
    /// Records the node's state at one poll. Returns the change to report, if any.
    ///
    /// `self` tracks the node's current outage: whether it has begun, and which causes were reported.
    fn observe(&mut self, state: &NodeState) -> Option<String> {
        if *state == NodeState::Voting {
            let was_reported = !self.reported.is_empty();
            *self = Self::default();
            return was_reported.then(|| "available again".to_owned());
        }
        // The first poll of an outage reports nothing, because the node may reconnect immediately.
        if !self.has_begun {
            self.has_begun = true;
            return None;
        }

        let is_transient =
            matches!(state, NodeState::Connecting | NodeState::Joining | NodeState::CatchingUp);
        if is_transient || self.reported.len() >= MAX_CAUSES {
            return None;
        }

        // Each cause is reported once. A quarantine's full text includes a countdown, which would
        // make it a new cause at every poll.
        let cause = if let NodeState::Quarantined { why, .. } = state {
            why.clone()
        } else {
            state.to_string()
        };
        let is_new = self.reported.insert(cause);
        is_new.then(|| format!("unavailable: {}", explain(state)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_outage_is_reported_once_per_cause() {
        let (up, down) = (NodeState::Voting, NodeState::Unresponsive);
        let refused = NodeState::Refused { why: "why".to_owned() };
        let mut outage = Outage::default();
        for (state, expected) in [
            (&down, None),
            (&up, None),
            (&down, None),
            (&down, Some("unavailable: not responding")),
            (&refused, Some("unavailable: refused: why")),
            (&down, None),
            (&up, Some("available again")),
            (&up, None),
        ] {
            assert_eq!(outage.observe(state).as_deref(), expected);
        }
    }
}
