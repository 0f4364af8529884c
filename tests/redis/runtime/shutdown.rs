//! No connection or task outlives a shutdown.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use quorumlock::fred::{
    error::Error,
    types::config::{Config, CredentialProvider, Server as Address},
};
use tokio::runtime::Handle;

use crate::support::{
    Server,
    client::builder,
    futures::{eventually_async, give_up_after},
    mock_sentinel::MockSentinels,
    timing::{LIMIT, MS},
};

fn has_no_tasks() -> bool {
    Handle::current().metrics().num_alive_tasks() == 0
}

#[tokio::test]
async fn shutdown_that_is_polled_once_closes_the_sentinel_connections() {
    let master = Server::start();
    let sentinels = MockSentinels::start(master.port());
    let locker = builder().urls(&sentinels.url()).connect().await.unwrap();
    assert_ne!(sentinels.connections(), 0);

    assert!(give_up_after(1, locker.shutdown()).await.is_none());
    eventually_async("the connections to close", LIMIT, || sentinels.connections() == 0).await;
    eventually_async("the tasks to end", LIMIT, has_no_tasks).await;
}

/// Counts the periodic refreshes, which name no server.
#[derive(Debug, Default)]
struct Provider {
    refreshes: AtomicUsize,
    is_stuck: bool,
}

impl CredentialProvider for Provider {
    fn fetch<'a, 'b, 'future>(
        &'a self,
        server: Option<&'b Address>,
    ) -> BoxFuture<'future, Result<(Option<String>, Option<String>), Error>>
    where
        'a: 'future,
        'b: 'future,
    {
        Box::pin(async move {
            if server.is_none() {
                self.refreshes.fetch_add(1, SeqCst);
                if self.is_stuck {
                    std::future::pending::<()>().await;
                }
            }
            Ok((None, None))
        })
    }

    fn refresh_interval(&self) -> Option<Duration> {
        Some(MS(10))
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn closed_connections_stop_refreshing_credentials() {
    for is_stuck in [false, true] {
        let server = Server::start();
        let provider = Arc::new(Provider { is_stuck, ..Provider::default() });
        let mut config = Config::from_url(&server.url()).unwrap();
        config.credential_provider = Some(Arc::<Provider>::clone(&provider));
        let locker = builder().single_fred_config(config).connect().await.unwrap();
        eventually_async("a refresh", LIMIT, || provider.refreshes.load(SeqCst) > 0).await;

        // The client abandons the first connection, and closes the second.
        server.freeze();
        locker.try_acquire("r").await.unwrap_err();
        let is_abandoned = || locker.nodes()[0].state.to_string().contains("stopped responding");
        eventually_async("the connection to be abandoned", LIMIT, is_abandoned).await;
        server.thaw();
        locker.acquire("r").await.unwrap().release().await.unwrap();
        locker.shutdown().await;
        eventually_async("the tasks to end", LIMIT, has_no_tasks).await;
    }
}
