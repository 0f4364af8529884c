//! Collects concurrent calls, so that one statement can answer them.
//!
//! A batch is a future that its callers share. It accepts calls until it has a connection, and runs
//! while any caller waits, so one caller's timeout does not interrupt the others.

use std::sync::{Arc, Weak};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use tokio::task::yield_now;

use super::{error, sql::BATCH_SIZE};
use crate::{backend::store::error::Result, runtime::Mutex};

/// The requests of a batch by position. That of a cancelled call is `None`.
pub(super) type Requests<T> = [Option<Arc<T>>];
/// The replies by position. A request without one has had no effect, and must be sent unbatched.
pub(super) type Replies<R> = Vec<Option<R>>;

type Run<R> = BoxFuture<'static, Arc<Result<Replies<R>>>>;

pub(super) struct Batcher<T, R> {
    latest: Mutex<Option<Batch<T, R>>>,
}

struct Batch<T, R> {
    members: Arc<Members<T>>,
    run: WeakShared<Run<R>>,
}

/// The calls in a batch, or `None` once it is closed.
pub(super) struct Members<T>(Mutex<Option<Vec<Weak<T>>>>);

impl<T, R: Clone + 'static> Batcher<T, R> {
    pub(super) fn new() -> Self {
        Self { latest: Mutex::default() }
    }

    /// Adds a request to the latest batch, or to a new one that `send` runs. Returns its reply.
    ///
    /// `None` means that the batch has not executed the request, so the caller must send it unbatched.
    pub(super) async fn submit<F>(
        &self,
        request: T,
        send: impl FnOnce(Arc<Members<T>>) -> F,
    ) -> Result<Option<R>>
    where
        F: Future<Output = Result<Replies<R>>> + Send + 'static,
    {
        // Only this call keeps the request alive, so its cancellation withdraws an unsent request.
        let request = Arc::new(request);
        let joined = self.latest.lock().as_ref().and_then(|batch| batch.join(&request));
        let (run, position) = match joined {
            Some(joined) => joined,
            None => self.start_batch(&request, send),
        };

        // Other tasks that are ready can join before the batch is first polled.
        yield_now().await;

        // All callers share the batch's result, so each copies its own reply or the error.
        match &*run.await {
            Ok(replies) => Ok(replies.get(position).cloned().flatten()),
            Err(failure) => Err(error::copy(failure)),
        }
    }

    /// Creates a batch that later calls can join. Returns its future and the position of `request`.
    fn start_batch<F>(
        &self,
        request: &Arc<T>,
        send: impl FnOnce(Arc<Members<T>>) -> F,
    ) -> (Shared<Run<R>>, usize)
    where
        F: Future<Output = Result<Replies<R>>> + Send + 'static,
    {
        let requests = vec![Arc::downgrade(request)];
        let members = Arc::new(Members(Mutex::new(Some(requests))));
        let run = send(Arc::clone(&members)).map(Arc::new).boxed().shared();

        // The stored reference is weak, so the future is dropped together with its last caller.
        *self.latest.lock() = run.downgrade().map(|run| Batch { members, run });
        (run, 0)
    }
}

impl<T, R> Batch<T, R> {
    /// Returns the request's position, or `None` if the batch is abandoned, closed or full.
    fn join(&self, request: &Arc<T>) -> Option<(Shared<Run<R>>, usize)> {
        let run = self.run.upgrade()?;
        let mut members = self.members.0.lock();
        let members = members.as_mut()?;
        let position = members.len();
        if position == BATCH_SIZE {
            return None;
        }

        members.push(Arc::downgrade(request));
        Some((run, position))
    }
}

impl<T> Members<T> {
    /// Takes the requests. Later calls start another batch, so that none gets a stale reply.
    pub(super) fn close(&self) -> Vec<Option<Arc<T>>> {
        let members = self.0.lock().take().unwrap_or_default();
        members.iter().map(Weak::upgrade).collect()
    }
}
