//! Work that blocks in the middle of a poll.

use std::{
    sync::{Arc, Barrier},
    thread::{self, JoinHandle},
};

use futures::{
    FutureExt,
    future::{self, BoxFuture},
};
use tokio::runtime::Handle;

/// Lets a test decide when a synchronous call returns.
#[derive(Clone)]
pub struct Blocker(Arc<Barrier>);

/// A future whose poll is blocked.
pub struct Blocked<T> {
    blocker: Blocker,
    /// Returns the rest of the future.
    thread: JoinHandle<BoxFuture<'static, T>>,
}

impl Default for Blocker {
    fn default() -> Self {
        Self(Arc::new(Barrier::new(2)))
    }
}

impl Blocker {
    /// The synchronous call.
    pub fn block(&self) {
        self.0.wait();
        self.0.wait();
    }

    /// Polls `future` once on a thread of its own, and returns when that poll calls
    /// [`block`](Self::block). Unlike `spawn_blocking`, this does not stop a paused clock.
    pub fn start<T: Send + 'static>(&self, mut future: BoxFuture<'static, T>) -> Blocked<T> {
        let runtime = Handle::current();
        let thread = thread::spawn(move || {
            let _context = runtime.enter();
            match (&mut future).now_or_never() {
                Some(output) => future::ready(output).boxed(),
                None => future,
            }
        });
        self.0.wait();
        Blocked { blocker: self.clone(), thread }
    }
}

impl<T> Blocked<T> {
    /// Lets the synchronous call return, and completes the future.
    pub async fn finish(self) -> T {
        self.blocker.0.wait();
        self.thread.join().unwrap().await
    }
}
