//! Polls work until its lock is lost.

use std::{
    future::{Pending, pending, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
};

use futures::future::Either;

use crate::{
    backend::{
        loss::{Expiring, LossSignal, lost},
        usage::{Count, Usage},
    },
    client::guard::enclosing::Scope,
};

/// How the work under a lock has ended.
pub(crate) enum Ended<T> {
    /// It has returned while the lock was held.
    Finished(T),
    /// It has returned after the loss. Blocking work that notices a loss returns halfway, so the
    /// value proves no success.
    Late(T),
    Cancelled,
}

impl<T> Ended<T> {
    /// Returns the value of work that has finished under its lock.
    pub(crate) fn finished(self) -> Option<T> {
        match self {
            Self::Finished(value) => Some(value),
            Self::Late(_) | Self::Cancelled => None,
        }
    }
}

impl<T, E> Ended<Result<T, E>> {
    /// Like [`finished`](Self::finished), but also returns a late error.
    pub(crate) fn result(self) -> Option<Result<T, E>> {
        match self {
            Self::Late(Err(error)) => Some(Err(error)),
            Self::Finished(_) | Self::Late(Ok(_)) | Self::Cancelled => self.finished(),
        }
    }
}

/// Polls the closure to which a guard was [lent](crate::LockGuard::lend), until the lock is lost.
///
/// Only a closure that finishes ends the loan. Otherwise, the end of the guard cancels its
/// [`lost_token`](crate::LockGuard::lost_token).
pub(crate) fn while_held<T>(
    lease: &Arc<impl Expiring + ?Sized>,
    body: Pin<&mut impl Future<Output = T>>,
) -> impl Future<Output = Ended<T>> {
    Box::pin(async move {
        let is_lost = || lease.usable_for().is_zero();
        let ended = until_lost(&[lease.loss()], is_lost, lost(&**lease), body).await;
        if matches!(ended, Ended::Finished(_)) {
            lease.loss().set_lent(false);
        }
        ended
    })
}

/// Calls the closure to which a guard was lent, unless the lock is lost. A closure that is not
/// `async` can block before it returns its future.
pub(crate) fn start<F: Future>(
    lease: &Arc<impl Expiring + ?Sized>,
    call: impl FnOnce() -> F,
) -> Either<F, Pending<F::Output>> {
    let locks = [lease.loss()];
    let _calling = Counted::new(&locks, |usage| &usage.unstoppable);
    if lease.usable_for().is_zero() { Either::Right(pending()) } else { Either::Left(call()) }
}

/// Polls `body` as the work of `locks`, until one is lost.
pub(in crate::client) async fn until_lost<T>(
    locks: &[&LossSignal],
    is_lost: impl Fn() -> bool,
    lost: impl Future<Output = ()>,
    mut body: Pin<&mut impl Future<Output = T>>,
) -> Ended<T> {
    let _running = Counted::new(locks, |usage| &usage.running);
    let body = poll_fn(|cx| {
        // Counted before the check, so that a shutdown sees every poll that passes it.
        let _polling = Counted::new(locks, |usage| &usage.unstoppable);
        // Check the clock before every poll: after a process pause, the body may wake before the
        // loss is signalled.
        if is_lost() {
            return Poll::Ready(Ended::Cancelled);
        }
        let _scope = Scope::enter(locks.iter().copied());
        let value = ready!(body.as_mut().poll(cx));

        // The poll may have blocked beyond the validity.
        Poll::Ready(if is_lost() { Ended::Late(value) } else { Ended::Finished(value) })
    });
    tokio::select! {
        biased;
        ended = body => ended,
        // Uses a timer of the caller's runtime, because the client's runtime may be blocked or gone.
        () = lost => Ended::Cancelled,
    }
}

/// Adds one to a count of each lock, until it is dropped.
struct Counted<'a> {
    locks: &'a [&'a LossSignal],
    count: fn(&Usage) -> &Count,
}

impl<'a> Counted<'a> {
    fn new(locks: &'a [&'a LossSignal], count: fn(&Usage) -> &Count) -> Self {
        for lock in locks {
            count(&lock.usage).increment();
        }
        Self { locks, count }
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        for lock in self.locks {
            (self.count)(&lock.usage).decrement();
        }
    }
}
