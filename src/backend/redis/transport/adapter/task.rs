//! Ends the tasks that fred spawns for a connection.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use fred::{
    clients::{Client, Pool},
    error::{Error, ErrorKind},
    interfaces::ClientLike,
};
use futures::FutureExt;
use tokio::task::{AbortHandle, JoinError, JoinHandle};

/// fred's I/O task. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Task {
    handle: JoinHandle<Result<(), Error>>,
    client: Client,
}

impl Task {
    /// A pool only calls `Client::connect`, but does so inside fred. That method is generic, so a
    /// call from here would compile fred's whole router a second time in optimized builds.
    pub(super) fn connect(client: &Client) -> Result<Self, Error> {
        let handle = Pool::from_clients(vec![client.clone()])?.connect_pool().pop();
        let handle = handle.ok_or_else(|| Error::new(ErrorKind::Config, "empty pool"))?;
        Ok(Self { handle, client: client.clone() })
    }

    pub(super) fn abort_handle(&self) -> AbortHandle {
        self.handle.abort_handle()
    }
}

impl Future for Task {
    type Output = Result<Result<(), Error>, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.handle.poll_unpin(context)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
        // An aborted I/O task leaves behind the task that refreshes credentials. `quit` would end
        // that one only while it sleeps, and not while it calls the provider.
        self.client.inner().as_ref().abort_credential_refresh_task();
    }
}

/// Stands in for the inherent method of fred's client state, which takes precedence, but only exists
/// if the application enables fred's `credential-provider` feature.
#[allow(dead_code, reason = "unused with that feature")]
trait WithoutCredentialProvider {
    fn abort_credential_refresh_task(&self) {}
}

impl<T> WithoutCredentialProvider for T {}
