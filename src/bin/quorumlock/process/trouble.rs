//! Remembers why a lock was not renewed. The cause can end with the command, as a dump's table locks do.

use std::time::Duration;

use quorumlock::{Locker, NodeState};

/// A shorter TTL leaves no time for an ordinary delay.
const SHORT_TTL: Duration = Duration::from_secs(1);

/// What has endangered a lock since its latest renewal.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    /// The nodes that did not vote, when some were last seen.
    failing_nodes: Vec<String>,
    /// Whether the lock was lost while it was still valid.
    is_gone: bool,
    /// Whether a renewal came too late for the command, so that later events are not the cause.
    is_final: bool,
}

impl Trouble {
    pub(super) fn observe(&mut self, locker: &Locker) {
        let failing = locker.nodes().into_iter().filter(|node| node.state != NodeState::Voting);
        let failing: Vec<_> =
            failing.map(|node| format!("{}: {}", node.node, node.state)).collect();
        if !failing.is_empty() {
            self.failing_nodes = failing;
        }
    }

    /// Records a renewal. `is_late` means that the command is already being terminated.
    pub(super) fn renewed(&mut self, is_late: bool) {
        self.is_final |= is_late;
        if !self.is_final {
            self.failing_nodes.clear();
        }
    }

    /// Records the loss of the lock. `is_late` means that the command is already being terminated.
    pub(super) fn lost(&mut self, is_late: bool) {
        self.is_gone = !is_late && !self.is_final;
    }

    /// Returns the cause and a next step, to follow the name of the lock.
    pub(super) fn cause(&self, ttl: Duration) -> String {
        let nodes = match self.failing_nodes.as_slice() {
            [] => String::new(),
            failing => format!(" [{}]", failing.join("; ")),
        };
        if self.is_gone {
            format!(
                "was lost: the servers no longer have it{nodes}; unless an operator freed or revoked it, run \"quorumlock doctor\""
            )
        } else if ttl < SHORT_TTL {
            format!("was not renewed in time{nodes}: its TTL is only {ttl:?}; raise --ttl")
        } else if nodes.is_empty() {
            "was not renewed in time: the servers replied too slowly, or quorumlock was paused; -vv logs each failed renewal".to_owned()
        } else {
            format!("could not be renewed{nodes}; run \"quorumlock doctor\"")
        }
    }
}
