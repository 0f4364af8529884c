//! The dyn-compatible form of [`Store`], which keeps its type out of `Locker`.

use std::panic::AssertUnwindSafe;

use futures::{FutureExt, future::BoxFuture};

use crate::backend::store::{Entry, Health, Probe, Profile, Result, Store, StoreError, Stored};

type Reply<'a, T> = BoxFuture<'a, Result<T>>;

pub(crate) trait ErasedStore: Send + Sync {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Stored>>;
    fn put<'a>(&'a self, key: &'a str, at: Option<u64>, entry: &'a Entry)
    -> Reply<'a, Option<u64>>;
    fn put_renewal<'a>(&'a self, key: &'a str, at: u64, entry: &'a Entry)
    -> Reply<'a, Option<u64>>;
    fn delete<'a>(&'a self, key: &'a str, expected: u64) -> Reply<'a, bool>;
    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Vec<(String, Stored)>>;
    fn changed<'a>(&'a self, key: &'a str, seen: Option<u64>) -> BoxFuture<'a, ()>;
    fn sweep<'a>(&'a self, prefix: &'a str) -> Reply<'a, ()>;
    fn probe<'a>(&'a self, probe: &'a Probe) -> Reply<'a, Health>;
    fn profile(&self) -> Profile;
    fn close(&self) -> BoxFuture<'_, ()>;
}

impl<S: Store> ErasedStore for S {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Stored>> {
        guarded(move || Store::get(self, key))
    }

    fn put<'a>(
        &'a self,
        key: &'a str,
        at: Option<u64>,
        entry: &'a Entry,
    ) -> Reply<'a, Option<u64>> {
        guarded(move || Store::put(self, key, at, entry))
    }

    fn put_renewal<'a>(
        &'a self,
        key: &'a str,
        at: u64,
        entry: &'a Entry,
    ) -> Reply<'a, Option<u64>> {
        guarded(move || Store::put_renewal(self, key, at, entry))
    }

    fn delete<'a>(&'a self, key: &'a str, expected: u64) -> Reply<'a, bool> {
        guarded(move || Store::delete(self, key, expected))
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Vec<(String, Stored)>> {
        guarded(move || Store::list(self, prefix))
    }

    fn changed<'a>(&'a self, key: &'a str, seen: Option<u64>) -> BoxFuture<'a, ()> {
        Box::pin(guarded(move || Store::changed(self, key, seen).map(Ok)).map(drop))
    }

    fn sweep<'a>(&'a self, prefix: &'a str) -> Reply<'a, ()> {
        guarded(move || Store::sweep(self, prefix))
    }

    fn probe<'a>(&'a self, probe: &'a Probe) -> Reply<'a, Health> {
        guarded(move || Store::probe(self, probe))
    }

    fn profile(&self) -> Profile {
        Store::profile(self)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(guarded(|| Store::close(self).map(Ok)).map(drop))
    }
}

/// Turns a panic into an unknown outcome, so that it ends neither the client's tasks nor a guard's drop.
fn guarded<'a, T, F>(call: impl FnOnce() -> F + Send + 'a) -> Reply<'a, T>
where
    F: Future<Output = Result<T>> + Send + 'a,
{
    let caught = AssertUnwindSafe(async { call().await }).catch_unwind();
    Box::pin(
        caught.map(|reply| {
            reply.unwrap_or_else(|_| Err(StoreError::unavailable("the store panicked")))
        }),
    )
}
