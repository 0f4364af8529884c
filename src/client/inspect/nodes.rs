//! The status of a client's nodes.

use crate::{
    backend::status::{NodeEvents, NodeStatus, StatusReceiver},
    client::locker::Locker,
};

impl Locker {
    /// Returns the last observed status of each node, in configuration order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeStatus> {
        self.backend.nodes().into_iter().map(StatusReceiver::status).collect()
    }

    /// Subscribes to changes in node status, for logging or alerting.
    ///
    /// The stream starts with the current status of each node. A slow reader may miss intermediate
    /// states, but always receives the latest one. The stream ends when the client stops, and does
    /// not keep the client alive.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) {
    /// use quorumlock::NodeState;
    ///
    /// let mut events = locker.node_events();
    /// while let Some(status) = events.next().await {
    ///     if status.state != NodeState::Voting {
    ///         println!("{} for {:?}: {}", status.node, status.since.elapsed(), status.state);
    ///     }
    /// }
    /// # }
    /// ```
    pub fn node_events(&self) -> NodeEvents {
        NodeEvents::new(self.backend.nodes().into_iter())
    }
}
