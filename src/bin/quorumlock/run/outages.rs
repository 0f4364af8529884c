//! Reports unavailable nodes. An idle client sends no request that could fail, so the library logs no warning.

use std::{collections::BTreeSet, time::Duration};

use quorumlock::{Locker, NodeState};
use tokio::time::sleep;

use crate::{output::failure::note, settings::config::explain};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polls that an outage must outlast, because brief faults are routine.
const SILENT_POLLS: u8 = 5;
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
    polls: u8,
    reported: BTreeSet<String>,
}

impl Outage {
    /// Records the node's state at one poll. Returns the change to report, if any.
    ///
    /// `self` tracks the node's current outage: how long it has lasted, and which causes were reported.
    fn observe(&mut self, state: &NodeState) -> Option<String> {
        if *state == NodeState::Voting {
            let was_reported = !self.reported.is_empty();
            *self = Self::default();
            return was_reported.then(|| "available again".to_owned());
        }
        self.polls = self.polls.saturating_add(1);
        if self.polls <= SILENT_POLLS {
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
        for state in [&down; 5].into_iter().chain([&up]).chain([&down; 5]) {
            assert_eq!(outage.observe(state), None);
        }
        for (state, expected) in [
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
