//! Follows a host name that moves during a connection attempt.
//!
//! The old address of a replaced server often drops packets, so the attempt would use its whole
//! timeout, which is half of a lock's default TTL.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{race::first_success, resolver::Resolver};

/// How long an attempt runs before the name is looked up again.
const FIRST_RECHECK: Duration = Duration::from_secs(1);
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a new address may take to accept a TCP connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls `connect` with the addresses of a host. Fails without calling it if the lookup fails.
///
/// If the name gains an address that accepts TCP connections before that call ends, this cancels the
/// call and makes another with the new address. It does so only once, so that a slow handshake
/// completes even if every lookup returns another address.
pub(crate) async fn dial<F: Future>(
    resolver: &Arc<Resolver>,
    host: &str,
    port: u16,
    connect: impl Fn(Vec<SocketAddr>) -> F,
) -> Result<F::Output, String> {
    if let Ok(ip) = host.parse() {
        return Ok(connect(vec![SocketAddr::new(ip, port)]).await);
    }

    let addresses = resolver.lookup(host, port).await?;
    let moved_to = tokio::select! {
        biased;
        result = connect(addresses.clone()) => return Ok(result),
        address = new_address(resolver, host, port, &addresses) => address,
    };
    Ok(connect(vec![moved_to]).await)
}

/// Waits until the host has a reachable address that is not in `tried`.
async fn new_address(
    resolver: &Arc<Resolver>,
    host: &str,
    port: u16,
    tried: &[SocketAddr],
) -> SocketAddr {
    sleep(FIRST_RECHECK).await;
    loop {
        let mut addresses = resolver.lookup(host, port).await.unwrap_or_default();
        addresses.retain(|address| !tried.contains(address));

        let probes = addresses.into_iter().map(probe).collect();
        let first = first_success(probes, PROBE_TIMEOUT, |_| false);
        if let Ok(Ok(address)) = timeout(PROBE_TIMEOUT, first).await {
            return address;
        }
        sleep(RECHECK_INTERVAL).await;
    }
}

async fn probe(address: SocketAddr) -> std::io::Result<SocketAddr> {
    TcpStream::connect(address).await.map(|_| address)
}
