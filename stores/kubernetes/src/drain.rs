//! Evicts unresponsive connections from the client's pool.
//!
//! When an API server disappears without closing its connections, each retry would take another
//! dead connection from the pool and time out, until the lock expires. kube cannot clear its pool,
//! but cancelling a request closes the connection that it took.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::join_all;
use kube::Client;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};

/// A request that is pending for this long may be on a dead connection.
const STALL: Duration = Duration::from_secs(1);
/// The number of pooled connections that one drain tests.
const CONNECTIONS: usize = 16;

/// Locked while a drain runs, and for a pause after it.
#[derive(Clone, Default)]
pub(crate) struct Drain(Arc<Mutex<()>>);

impl Drain {
    /// Awaits a request, and starts a drain if it stalls.
    pub(crate) async fn on_stall<T>(&self, client: &Client, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        if let Ok(response) = timeout(STALL, &mut request).await {
            return response;
        }
        if let Ok(running) = Arc::clone(&self.0).try_lock_owned() {
            let client = client.clone();
            tokio::spawn(async move {
                join_all((0..CONNECTIONS).map(|_| timeout(STALL, client.apiserver_version())))
                    .await;
                sleep(STALL).await;
                drop(running);
            });
        }
        request.await
    }
}
