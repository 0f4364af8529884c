//! A wrapper that puts an unreliable network between a client and any store.
//!
//! The store only sees calls that a client could have made, so it must tolerate all of these faults.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::chaos::ClientId;
use crate::{
    runtime::watch,
    store::{Entry, Health, Locality, Probe, Profile, Result, Store, StoreError, Stored},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Calls and their replies never arrive.
    Partition,
    /// Calls fail at once.
    Refusal,
    /// Writes take effect, and fail.
    LostReply,
    SlowReply(Duration),
    /// Writes fail at once, and take effect after this long.
    LateWrite(Duration),
    /// Writes succeed, and are repeated after this long.
    DuplicatedWrite(Duration),
    /// Writes that take longer than this are dropped, as after a timeout.
    InterruptedWrite(Duration),
}

#[derive(Default)]
pub(super) struct Network {
    /// The current fault, and the only client that it affects if the others are not affected.
    pub(super) fault: watch::Sender<Option<(Fault, Option<ClientId>)>>,
    pub(super) calls: AtomicU64,
}

/// One client's connection.
pub(super) struct Connection<S> {
    store: Arc<S>,
    network: Arc<Network>,
    client: ClientId,
    /// Ends the delayed writes, because a store need not accept calls after `close`.
    closed: CancellationToken,
}

impl<S: Store> Connection<S> {
    pub(super) fn new(store: S, network: Arc<Network>, client: ClientId) -> Self {
        Self { store: Arc::new(store), network, client, closed: CancellationToken::new() }
    }

    fn fault(&self) -> Option<Fault> {
        let (fault, only) = (*self.network.fault.borrow())?;
        only.is_none_or(|only| only == self.client).then_some(fault)
    }

    fn is_cut_off(&self) -> bool {
        matches!(self.fault(), Some(Fault::Partition | Fault::Refusal))
    }

    /// Carries a request or a reply. A partition resets the connection when it ends.
    async fn transmit(&self) -> Result<()> {
        if !self.is_cut_off() {
            return Ok(());
        }
        if self.fault() == Some(Fault::Partition) {
            self.reconnected().await;
        }
        Err(StoreError::unavailable("the test has cut the connection"))
    }

    async fn reconnected(&self) {
        let mut changes = self.network.fault.subscribe();
        while self.is_cut_off() {
            changes.changed().await.expect("the connection owns the sender");
        }
    }

    async fn call<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        self.network.calls.fetch_add(1, Ordering::Relaxed);
        self.transmit().await?;
        let reply = call.await;
        self.transmit().await?;
        reply
    }

    /// Performs a write under the current fault, and returns the result that the client sees.
    ///
    /// `send` creates one copy of the write. Partitions and refusals are left to `call`, which
    /// wraps this method.
    async fn write<T, F>(&self, send: impl Fn(Arc<S>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let fault = self.fault();
        let send = || send(Arc::clone(&self.store));
        let lost_reply = || Err(StoreError::unavailable("the test has dropped the reply"));

        match fault {
            Some(Fault::LateWrite(delay)) => {
                self.deliver_later(delay, send());
                lost_reply()
            }
            Some(Fault::DuplicatedWrite(delay)) => {
                self.deliver_later(delay, send());
                send().await
            }
            Some(Fault::LostReply) => send().await.and_then(|_| lost_reply()),
            Some(Fault::InterruptedWrite(limit)) => {
                timeout(limit, send()).await.unwrap_or_else(|_| lost_reply())
            }
            Some(Fault::SlowReply(delay)) => {
                let reply = send().await;
                sleep(delay).await;
                reply
            }
            Some(Fault::Partition | Fault::Refusal) | None => send().await,
        }
    }

    /// Runs `write` in the background after `delay`. Closing the connection cancels it.
    fn deliver_later(&self, delay: Duration, write: impl Future<Output: Send> + Send + 'static) {
        let closed = self.closed.clone();
        tokio::spawn(async move {
            let is_still_open = timeout(delay, closed.cancelled()).await.is_err();
            if is_still_open {
                closed.run_until_cancelled(write).await;
            }
        });
    }
}

impl<S: Store> Store for Connection<S> {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        self.call(async { S::get(&self.store, key).await }).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let send = |store: Arc<S>| {
            let key = key.to_owned();
            let entry = entry.clone();
            async move { S::put(&store, &key, expected, &entry).await }
        };
        self.call(self.write(send)).await
    }

    async fn put_renewal(&self, key: &str, expected: u64, entry: &Entry) -> Result<Option<u64>> {
        let send = |store: Arc<S>| {
            let key = key.to_owned();
            let entry = entry.clone();
            async move { S::put_renewal(&store, &key, expected, &entry).await }
        };
        self.call(self.write(send)).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        let send = |store: Arc<S>| {
            let key = key.to_owned();
            async move { S::delete(&store, &key, expected).await }
        };
        self.call(self.write(send)).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        self.call(async { S::list(&self.store, prefix).await }).await
    }

    async fn changed(&self, key: &str, seen: Option<u64>) {
        S::changed(&self.store, key, seen).await;
        self.reconnected().await;
    }

    async fn sweep(&self, prefix: &str) -> Result<()> {
        self.call(async { S::sweep(&self.store, prefix).await }).await
    }

    async fn probe(&self, probe: &Probe) -> Result<Health> {
        self.call(async { S::probe(&self.store, probe).await }).await
    }

    /// The calls of an in-process store have no timeouts, so they must not be delayed.
    fn profile(&self) -> Profile {
        let mut profile = S::profile(&self.store);
        if profile.locality == Locality::InProcess {
            profile.locality = Locality::Shared;
        }
        profile
    }

    async fn close(&self) {
        self.closed.cancel();
        S::close(&self.store).await;
    }
}
