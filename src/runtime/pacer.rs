//! Keeps a burst of tasks from delaying the renewals on the same runtime.
//!
//! A runtime polls its ready tasks in order, so each step of a renewal would wait for all of them.

use std::{pin::pin, sync::Arc, task::Poll};

use futures::future::poll_fn;
use tokio::sync::Semaphore;

use super::spawn::let_others_run;

/// Polling this many tasks takes a few milliseconds.
const TURNS: usize = 256;

/// Limits how many of its tasks are polled before any other ready task.
#[derive(Clone)]
pub(crate) struct Pacer(Arc<Semaphore>);

impl Pacer {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(TURNS)))
    }

    /// Takes a turn for each poll of `task`. A task that waits has no turn.
    pub(crate) async fn run<F: Future>(self, task: F) -> F::Output {
        let mut task = pin!(task);
        let mut turn = pin!(self.turn());
        poll_fn(|context| {
            if turn.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            turn.set(self.turn());
            task.as_mut().poll(context)
        })
        .await
    }

    /// Holds a permit on the way through the runtime's queue.
    async fn turn(&self) {
        let _permit = self.0.acquire().await;
        let_others_run().await;
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the tasks end with the test's runtime")]
mod tests {
    use std::{
        future::pending,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    #[tokio::test]
    async fn burst_of_tasks_lets_another_task_run() {
        let pacer = Pacer::new();
        let polled = Arc::new(AtomicUsize::new(0));
        for _ in 0..10 * TURNS {
            let polled = Arc::clone(&polled);
            tokio::spawn(pacer.clone().run(async move {
                polled.fetch_add(1, Ordering::Relaxed);
                pending::<()>().await;
            }));
        }

        let observer = tokio::spawn(async move {
            let mut seen = vec![0];
            for _ in 0..30 {
                seen.push(polled.load(Ordering::Relaxed));
                let_others_run().await;
            }
            seen
        });
        let seen = observer.await.unwrap();
        assert!(seen.windows(2).all(|pair| pair[1] - pair[0] <= TURNS), "{seen:?}");
        assert_eq!(seen.last(), Some(&(10 * TURNS)));
    }
}
