//! Builder options for where the client's tasks run.

use tokio::runtime::Handle;

use super::LockerBuilder;
#[cfg(doc)]
use crate::client::locker::Locker;
use crate::runtime::Placement;

impl LockerBuilder {
    /// Runs connections and renewal on a thread owned by the client, so that blocking application code cannot make it
    /// lose a lock. This is the default when [`connect`](Self::connect) is called on a multi-threaded runtime,
    /// except for a [store](crate::store::Locality) in memory or on the application's connections.
    ///
    /// The thread stops when the last clone and guard of the client are dropped, on [`Locker::shutdown`], or when the
    /// runtime that called `connect` shuts down. A hung process keeps its locks unless [`max_hold`](Self::max_hold) is
    /// set. Simulated clients ignore this option.
    ///
    /// One blocked tokio worker can stall the timers of its whole runtime, which is why this is the
    /// default. The thread is named `quorumlock-io`, and logs to the `tracing` subscriber that was
    /// current in `connect`. A subscriber that blocks therefore delays renewal: if its output can stall,
    /// use a non-blocking writer.
    pub fn dedicated_thread(mut self) -> Self {
        self.placement = Placement::DedicatedThread;
        self
    }

    /// Runs connections and renewal on the given runtime, which must have I/O and timers enabled.
    ///
    /// Passing [`Handle::current`] saves two thread switches per request, but a task that blocks that runtime can then
    /// delay renewal until locks expire. The client works until the given runtime shuts down, whichever runtime called
    /// [`connect`](Self::connect). Simulated clients ignore this option.
    pub fn runtime(mut self, handle: Handle) -> Self {
        self.placement = Placement::Runtime(handle);
        self
    }
}
