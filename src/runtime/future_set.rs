//! A set of futures for use in a `select!` loop.

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, pending},
    stream::FuturesUnordered,
};

/// Yields the results of its futures in completion order.
///
/// `FuturesUnordered` reschedules its task after polling all of its futures. On a multi-threaded
/// runtime, that wakes another thread, which costs more than a request. A sentinel future that is
/// never woken prevents this.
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

    /// Waits for the next result. Stays pending if the set is empty. Cancel safe.
    pub(crate) async fn next(&mut self) -> T {
        match self.0.next().await {
            Some(result) => result,
            None => pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::runtime::Mutex;

    // The order of Redis commands depends on this, and `FuturesUnordered` does not promise it.
    #[test]
    fn futures_are_first_polled_in_insertion_order() {
        let started = Arc::new(Mutex::new(Vec::new()));
        let mut set = FutureSet::<()>::default();
        for number in 0..1_000 {
            let started = Arc::clone(&started);
            set.push(async move {
                started.lock().push(number);
                // A future that wakes itself returns to the queue among the new ones.
                tokio::task::yield_now().await;
                pending::<()>().await;
            });
            if number % 97 == 0 {
                assert!(set.next().now_or_never().is_none());
            }
        }

        while started.lock().len() < 1_000 {
            assert!(set.next().now_or_never().is_none());
        }
        assert!(started.lock().is_sorted());
    }
}
