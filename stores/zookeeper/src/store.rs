//! The public type and its implementation of [`Store`].

use std::{fmt, time::Duration};

use quorumlock::store::{Entry, Health, Locality, Probe, Profile, Result, Store, Stored};
use zookeeper_client::Client;

use crate::{
    clock::{RESOLUTION, Stamp, barrier},
    layout,
    node::Node,
    probe::Prober,
    scan,
    session::Session,
    write,
};

/// Locks on a ZooKeeper ensemble. Pass it to [`LockerBuilder::store`](quorumlock::LockerBuilder::store).
///
/// The [crate documentation](crate) has an example, and lists the permissions and limits.
pub struct ZooKeeperStore {
    session: Session,
    prober: Prober,
    max_clock_skew: Duration,
}

impl ZooKeeperStore {
    /// Creates a store for a connection string such as `zk-1:2181,zk-2:2181,zk-3:2181/chroot`.
    ///
    /// The chroot is optional, and must exist. The store connects when it is first called, so an
    /// invalid string is reported by [`connect`](quorumlock::LockerBuilder::connect).
    #[must_use]
    pub fn new(connection_string: impl Into<String>) -> Self {
        Self {
            session: Session::new(&connection_string.into()),
            prober: Prober::new(),
            max_clock_skew: Duration::from_secs(1),
        }
    }

    /// Authenticates with the `digest` scheme, which sends the password unencrypted.
    ///
    /// If this store creates the znode `/quorumlock`, only this user can access the locks.
    #[must_use]
    pub fn digest(self, user: &str, password: &str) -> Self {
        Self { session: self.session.with_digest(user, password), ..self }
    }

    /// Sets the largest difference between the clocks of any two servers. Defaults to 1 s.
    ///
    /// A lock that was last renewed under an earlier leader expires up to this much later. If a new
    /// leader's clock is further ahead, such a lock can expire while its holder still relies on it.
    #[must_use]
    pub fn max_clock_skew(self, max_clock_skew: Duration) -> Self {
        Self { max_clock_skew, ..self }
    }

    async fn client(&self) -> Result<Client> {
        // This call may fail or time out for a reason that only a write can detect.
        self.prober.reset();
        self.session.client().await
    }
}

impl Store for ZooKeeperStore {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        let client = self.client().await?;
        let Some(now) = barrier(&client).await? else { return Ok(None) };
        Ok(Node::read(&client, key).await?.map(|node| node.into_stored(now, self.max_clock_skew)))
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let client = self.client().await?;
        let Some(expected) = expected else { return write::create(&client, key, entry).await };
        let Some(node) = write::read_at(&client, key, expected).await? else { return Ok(None) };
        write::update(&client, &node, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        let client = self.client().await?;
        let Some(node) = write::read_at(&client, key, expected).await? else { return Ok(false) };
        write::delete(&client, &node).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        scan::list(&self.client().await?, prefix, self.max_clock_skew).await
    }

    async fn changed(&self, key: &str, seen: Option<u64>) {
        // Without a session, this resolves early, and the waiter's next read opens one.
        let Some(client) = self.session.current() else { return };
        let Ok((stat, watcher)) = client.check_and_watch_stat(&layout::path(key)).await else {
            return;
        };
        // The client would keep a replaced session open. Closing the session triggers the watch.
        drop(client);
        if stat.map(|stat| Stamp::of(&stat).zxid) == seen {
            watcher.changed().await;
        }
    }

    async fn sweep(&self, prefix: &str) -> Result<()> {
        scan::sweep(&self.client().await?, prefix, self.max_clock_skew).await
    }

    async fn probe(&self, probe: &Probe) -> Result<Health> {
        self.prober.probe(&self.session, probe.is_read_only).await
    }

    fn profile(&self) -> Profile {
        let mut profile = Profile::new(self.session.name());
        // The allowance is subtracted even if the new leader's clock is behind.
        profile.age_error = self.max_clock_skew.saturating_add(RESOLUTION).saturating_mul(2);
        profile.has_notifications = true;
        profile.locality = Locality::Private;
        // The stock ensemble takes 10 s to detect a hung leader.
        profile.default_ttl = Duration::from_secs(20);
        profile
    }

    async fn close(&self) {
        self.session.close().await;
    }
}

impl fmt::Debug for ZooKeeperStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZooKeeperStore")
            .field("address", &self.session.name())
            .field("is_authenticated", &self.session.is_authenticated)
            .field("max_clock_skew", &self.max_clock_skew)
            .finish_non_exhaustive()
    }
}
