//! Futures that a task waits for beside other things.

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, pending},
    stream::FuturesUnordered,
};

/// A set of futures that gives their results as they come.
///
/// `FuturesUnordered` has its task run again once it has polled all its futures. On a runtime with several threads that
/// wakes another thread, which costs more than a command. One future that never ends prevents it.
#[derive(Debug)]
pub(crate) struct FutureSet<T>(FuturesUnordered<BoxFuture<'static, T>>);

impl<T: Send + 'static> Default for FutureSet<T> {
    fn default() -> Self {
        Self(FuturesUnordered::from_iter([pending().boxed()]))
    }
}

impl<T> FutureSet<T> {
    pub(crate) fn push(&self, future: impl Future<Output = T> + Send + 'static) {
        self.0.push(future.boxed());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len().saturating_sub(1)
    }

    /// The next result; waits for ever while there is none to come. Cancel safe.
    pub(crate) async fn next(&mut self) -> T {
        match self.0.next().await {
            Some(result) => result,
            None => pending().await,
        }
    }
}
