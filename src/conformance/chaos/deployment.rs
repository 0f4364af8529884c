//! The interface through which a schedule injects faults into its servers.

use futures::future::LocalBoxFuture;

use super::{history::Profile, stage::Stage};

/// Faults of different layers can overlap, and those of one layer cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layer {
    Server,
    Network,
    /// Commands of an operator, and faults of the clients.
    Client,
}

/// The servers of one schedule.
pub trait Deployment {
    fn profile(&self) -> Profile;

    /// Returns the names of the faults that [`inject`](Self::inject) accepts.
    fn faults(&self) -> Vec<(&'static str, Layer)>;

    /// Causes a fault, records it on `stage`, and returns once it has ended. It may block the thread
    /// only if the clients are separate processes.
    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()>;

    /// Returns how many requests the servers have received, if that is known.
    fn requests(&self) -> Option<u64> {
        None
    }

    /// Returns whether a client that was just paused holds a file lock, and so stalls all others.
    fn is_blocked(&self) -> LocalBoxFuture<'_, bool> {
        Box::pin(async { false })
    }
}
