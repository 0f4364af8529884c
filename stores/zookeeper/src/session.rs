//! Opens a session on demand. No znode is ephemeral, so a disconnected session is simply replaced.

use std::{
    future::pending,
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use quorumlock::store::{Result, StoreError};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep},
};
use zookeeper_client::{Client, Connector, Error, SessionState};

/// Below the timeout of a call, so that the call can name the cause.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(2_500);
/// How long a call retries servers that refuse sessions, as they do during a leader election.
const RETRY_FOR: Duration = Duration::from_secs(1);
/// After an outage of this length, a call tries each server once, and the client paces the calls.
const OUTAGE: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The delay between concurrent attempts to open a session.
const STAGGER: Duration = Duration::from_millis(200);

pub(crate) struct Session {
    /// `None` if the connection string contained credentials.
    address: Option<String>,
    connector: Connector,
    pub(crate) is_authenticated: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    client: Option<Client>,
    /// A task that ends only with the runtime of the session. The client itself would still report
    /// that it is connected.
    sentinel: JoinSet<()>,
    /// When the first call since the latest session began to connect.
    connecting_since: Option<Instant>,
    is_closed: bool,
}

impl State {
    fn connected(&mut self) -> Option<Client> {
        let is_orphaned = self.sentinel.try_join_next().is_some();
        self.client.take_if(|client| is_orphaned || client.state() != SessionState::SyncConnected);
        self.client.clone()
    }
}

impl Session {
    pub(crate) fn new(address: &str) -> Self {
        let address = address.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        Self {
            address: (!address.contains('@')).then_some(address),
            connector: Client::connector()
                .with_connection_timeout(UNRESPONSIVE_AFTER)
                .with_fail_eagerly(),
            is_authenticated: false,
            state: Mutex::default(),
        }
    }

    pub(crate) fn with_digest(self, user: &str, password: &str) -> Self {
        let connector = self.connector.with_auth("digest", format!("{user}:{password}").as_bytes());
        Self { connector, is_authenticated: true, ..self }
    }

    pub(crate) fn name(&self) -> &str {
        self.address.as_deref().unwrap_or("zookeeper")
    }

    /// Returns the current client without opening a session.
    ///
    /// The mutex is fair, so a caller that queued for it and was then paused would block renewals.
    pub(crate) fn current(&self) -> Option<Client> {
        self.state.try_lock().ok()?.connected()
    }

    /// Returns a connected client. A new session runs on the caller's runtime.
    pub(crate) async fn client(&self) -> Result<Client> {
        let called = Instant::now();
        let mut state = self.state.lock().await;
        if state.is_closed {
            return Err(StoreError::rejected("the store is closed"));
        }
        if let Some(client) = state.connected() {
            return Ok(client);
        }
        let is_outage = state.connecting_since.get_or_insert(called).elapsed() >= OUTAGE;
        let retry_for = if is_outage { Duration::ZERO } else { RETRY_FOR };
        let client = self.connect(called.checked_add(retry_for).unwrap_or(called)).await?;
        state.connecting_since = None;
        state.sentinel = JoinSet::new();
        state.sentinel.spawn(pending());
        Ok(state.client.insert(client).clone())
    }

    async fn connect(&self, retry_until: Instant) -> Result<Client> {
        let address = self.address.as_deref().ok_or_else(|| {
            StoreError::rejected(
                "the connection string contains `@`; pass credentials to `ZooKeeperStore::digest`",
            )
        })?;
        if address.contains("tcp+tls://") {
            return Err(StoreError::rejected("this store does not support TLS; use a TLS tunnel"));
        }
        self.race(address, retry_until).await.map_err(|error| match error {
            Error::NoHosts | Error::Timeout => StoreError::unavailable(
                "no server accepts a session: the servers are unreachable or have no quorum, their \
                 names do not resolve, or this host has reached `maxClientCnxns`",
            ),
            Error::AuthFailed => StoreError::rejected(
                "authentication failed; check which schemes the servers require",
            ),
            Error::BadArguments(why) => StoreError::rejected(format!(
                "the connection string is not of the form `host:port,host:port/chroot`: {why}"
            )),
            error => StoreError::unavailable(format!("cannot open a session: {error}")),
        })
    }

    /// The first attempt tries all servers in turn, so its error is final. An unresponsive server
    /// stalls it, so staggered attempts also try each server directly. The first session is kept.
    async fn race(
        &self,
        address: &str,
        retry_until: Instant,
    ) -> std::result::Result<Client, Error> {
        let (mut attempts, mut delay) = (JoinSet::new(), Duration::ZERO);
        for target in [address.to_owned()].into_iter().chain(single_servers(address)) {
            let connector = self.connector.clone();
            attempts.spawn(async move {
                if delay.is_zero() {
                    return Some(open(connector, &target, retry_until).await);
                }
                sleep(delay).await;
                open(connector, &target, retry_until).await.ok().map(Ok)
            });
            delay = delay.saturating_add(STAGGER);
        }
        while let Some(attempt) = attempts.join_next().await {
            if let Ok(Some(result)) = attempt {
                return result;
            }
        }
        Err(Error::NoHosts)
    }

    pub(crate) async fn close(&self) {
        let closed = State { is_closed: true, ..State::default() };
        let client = std::mem::replace(&mut *self.state.lock().await, closed).connected();
        // Dropping the last client closes its session.
        let Some(mut watcher) = client.map(|client| client.state_watcher()) else { return };
        while watcher.state() == SessionState::SyncConnected {
            watcher.changed().await;
        }
    }
}

async fn open(
    connector: Connector,
    address: &str,
    retry_until: Instant,
) -> std::result::Result<Client, Error> {
    loop {
        match connector.clone().connect(address).await {
            Err(Error::NoHosts) if Instant::now() < retry_until => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns a connection string for each server in random order, or none if there is only one.
fn single_servers(address: &str) -> Vec<String> {
    let address = address.replace("tcp://", "");
    let (servers, chroot) = address.split_at(address.find('/').unwrap_or(address.len()));
    if !servers.contains(',') {
        return Vec::new();
    }
    let mut targets: Vec<_> =
        servers.split(',').map(|server| format!("{server}{chroot}")).collect();
    let order = RandomState::new();
    targets.sort_by_cached_key(|target| order.hash_one(target));
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A session without the chroot would have separate locks.
    #[test]
    fn each_server_keeps_the_chroot() {
        let mut targets = single_servers("a:1,tcp://[::1]:2,tcp://c/x/y");
        targets.sort();
        assert_eq!(targets, ["[::1]:2/x/y", "a:1/x/y", "c/x/y"]);
    }

    #[test]
    fn whitespace_around_servers_is_ignored() {
        assert_eq!(Session::new(" a:1, b:2 ,c:3/x\n").name(), "a:1,b:2,c:3/x");
    }
}
