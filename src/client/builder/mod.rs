//! The options of a `Locker`.

mod connection;
mod scheme;
#[cfg(feature = "etcd")]
mod etcd;
mod start;
mod constructors;

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    time::Duration,
};

use fred::types::config::Config;
use tokio::runtime::Handle;

#[cfg(doc)]
use super::locker::Locker;
#[cfg(feature = "sim")]
use crate::sim::{SimClient, SimCluster};
use crate::{
    backend::redis::transport::{ConnectOptions, endpoint::Server},
    runtime::spawn::Placement,
    types::{
        options::{Defaults, Renewal},
        urls::split_urls,
        validity::ClockDrift,
    },
};

/// No counter is kept for longer without use: servers refuse times that are too long.
const LONGEST_IDLE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

const DEFAULT_MAX_IN_FLIGHT: usize = 1024;

/// Sets up a [`Locker`].
///
/// | option | default |
/// |---|---|
/// | `ttl` | 10 s |
/// | `max_ttl` | 60 s |
/// | `wait` | 30 s |
/// | `node_timeout` | a tenth of the ttl, 1 ms to 200 ms |
/// | `renew_every` | a third of the ttl |
/// | `max_hold` | no limit |
/// | `fence_idle_ttl` | 24 h |
/// | `clock_drift` | 1 % of the ttl + 2 ms |
/// | `connect_timeout` | 5 s |
/// | `key_prefix` | `quorumlock:`, or `quorumlock/` on etcd |
/// | `max_in_flight` | 1024 |
/// | `new_fleet` | no: nodes that know of no fleet wait for a second |
/// | `existing_fleet` | no |
/// | `trust_durability` | no |
/// | `allow_eviction` | no |
/// | `identity` | the host's name and the process id |
/// | `dedicated_thread`, `runtime` | a dedicated thread, except on a current-thread runtime |
///
/// On etcd, `node_timeout`, `fence_idle_ttl` and `new_fleet` have no effect. `existing_fleet`, `trust_durability`,
/// `allow_eviction`, `serverless`, `credentials`, `named_nodes` and `max_in_flight` fail with
/// [`OptionsError::Unsupported`](crate::OptionsError::Unsupported).
///
/// `Debug` does not show the nodes, whose URLs may contain passwords.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// use std::time::Duration;
///
/// use quorumlock::Locker;
///
/// let locker = Locker::builder()
///     .nodes(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"])
/// #   .sim(&cluster)
///     .ttl(Duration::from_secs(5))
///     .identity("pod-7")
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "a builder does nothing until it is connected"]
#[expect(clippy::struct_excessive_bools, reason = "each is a choice of its own")]
pub struct LockerBuilder {
    servers: Vec<Server>,
    single_node: bool,
    defaults: Defaults,
    connection: ConnectOptions,
    key_prefix: Option<String>,
    max_in_flight: usize,
    max_ttl: Option<Duration>,
    new_fleet: bool,
    existing_fleet: bool,
    trust_durability: bool,
    allow_eviction: bool,
    make_wait: bool,
    identity: Option<String>,
    placement: Placement,
    #[cfg(feature = "sim")]
    sim: Option<SimClient>,
}

// The credentials callback and the runtime handle are only used after the builder is consumed.
impl UnwindSafe for LockerBuilder {}
impl RefUnwindSafe for LockerBuilder {}

impl LockerBuilder {
    pub(crate) fn new() -> Self {
        Self {
            servers: Vec::new(),
            single_node: false,
            defaults: Defaults::default(),
            connection: ConnectOptions {
                timeout: Duration::from_secs(5),
                ..ConnectOptions::default()
            },
            key_prefix: None,
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            max_ttl: None,
            new_fleet: false,
            existing_fleet: false,
            trust_durability: false,
            allow_eviction: false,
            make_wait: true,
            identity: None,
            placement: Placement::Auto,
            #[cfg(feature = "sim")]
            sim: None,
        }
    }

    /// Sets the servers from one URL or a comma-separated list. Whitespace and empty entries are ignored.
    ///
    /// | URLs | Backend |
    /// |---|---|
    /// | one `redis://`, `valkey://` or `redis+unix://` | a [single node](Locker::single_node) |
    /// | several of these | Redlock over [independent masters](Self::nodes) |
    /// | one `redis-sentinel://` or `redis-cluster://` | a single node whose master can change |
    /// | one or more `etcd://[user:password@]host[:2379]` | an etcd cluster; requires the `etcd` feature |
    ///
    /// For TLS, use `rediss`, `valkeys` or `etcds` and enable the `rustls` feature.
    pub fn urls(mut self, list: &str) -> Self {
        self = self.nodes(split_urls(list));
        self.single_node = self.servers.len() == 1;
        self
    }

    /// The servers, by URL: `redis://[[user]:password@]host[:port][/database]`, or `rediss://` for TLS with the
    /// feature `rustls`. Three tolerate one failure, five two.
    ///
    /// Every client of the same locks needs the same list: two lists can have majorities without a common server.
    pub fn nodes<U: AsRef<str>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.single_node = false;
        self.servers = urls.into_iter().map(|url| Server::Url(url.as_ref().to_owned())).collect();
        self
    }

    /// The servers by URL, each with a name of its own.
    ///
    /// For servers that clients reach by different addresses, or that move. Clients compare these names instead of
    /// `host:port`, so all of them have to give the same. A name has no comma and no control character.
    pub fn named_nodes<N: AsRef<str>, U: AsRef<str>>(
        mut self,
        nodes: impl IntoIterator<Item = (N, U)>,
    ) -> Self {
        self.single_node = false;
        let named =
            |(name, url): (N, U)| Server::Named(name.as_ref().to_owned(), url.as_ref().to_owned());
        self.servers = nodes.into_iter().map(named).collect();
        self
    }

    /// One server alone; see [`Locker::single_node`].
    pub fn single_node(mut self, url: impl AsRef<str>) -> Self {
        self = self.nodes([url]);
        self.single_node = true;
        self
    }

    /// The independent masters, by [fred] configurations: for what a URL cannot say.
    ///
    /// Server, credentials, database, protocol version and TLS are taken from them. Everything that
    /// the protocol depends on (timeouts, attempts, reconnecting) is set by this library.
    pub fn fred_configs(mut self, configs: impl IntoIterator<Item = Config>) -> Self {
        self.single_node = false;
        let configs = configs.into_iter().map(|config| Server::Config(Box::new(config)));
        self.servers = configs.collect();
        self
    }

    /// Simulated masters, in the place of servers; see [`sim`](crate::sim).
    #[cfg(feature = "sim")]
    #[cfg_attr(docsrs, doc(cfg(feature = "sim")))]
    pub fn sim(self, cluster: &SimCluster) -> Self {
        self.sim_client(&cluster.client())
    }

    /// Simulated masters, for a client process that the test can stop.
    #[cfg(feature = "sim")]
    #[cfg_attr(docsrs, doc(cfg(feature = "sim")))]
    pub fn sim_client(mut self, client: &SimClient) -> Self {
        self.sim = Some(client.clone());
        self
    }

    /// One server alone, by a fred configuration; see [`Locker::single_node`].
    pub fn single_fred_config(mut self, config: Config) -> Self {
        self = self.fred_configs([config]);
        self.single_node = true;
        self
    }

    /// How long a lock's keys live unless an acquisition says otherwise. Defaults to 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.defaults.ttl = ttl;
        self
    }

    /// The largest ttl that this client may ask for. Defaults to 60 s.
    ///
    /// Unless all programs and locks use the same TTL, set this to the longest one in **every** program,
    /// including the CLI. Otherwise a restart can allow two holders. Once it is set, a restarted node is quarantined for
    /// at least this long. Held locks are renewed, so long TTLs are rarely needed.
    pub fn max_ttl(mut self, max_ttl: Duration) -> Self {
        self.defaults.max_ttl = max_ttl;
        self.max_ttl = Some(max_ttl);
        self
    }

    /// How long [`Locker::acquire`] goes on trying, measured from the call. Defaults to 30 s.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.defaults.wait = wait;
        self
    }

    /// How long a caller waits for one node's reply. Defaults to a tenth of the TTL, between 1 ms and 200 ms.
    ///
    /// A node that does not reply within this timeout or 100 ms, whichever is longer, receives only renewals until it
    /// replies to a probe. Late replies to background renewals still count.
    ///
    /// A waiting acquisition doubles the timeout after each attempt that
    /// times out, up to a quarter of the TTL or 1 s, whichever is shorter.
    pub fn node_timeout(mut self, node_timeout: Duration) -> Self {
        self.defaults.node_timeout = Some(node_timeout);
        self
    }

    /// When held locks are renewed, counted from their last renewal. Defaults to a third of the ttl.
    pub fn renew_every(mut self, renew_every: Duration) -> Self {
        self.defaults.renewal = Renewal::Every(renew_every);
        self
    }

    /// Locks are not renewed: each is lost at the end of its validity, unless it is extended.
    pub fn without_renewal(mut self) -> Self {
        self.defaults.renewal = Renewal::Never;
        self
    }

    /// The longest time for which renewals keep a lock, measured from the start of the attempt that
    /// acquired it. Defaults to no limit, so a hung process keeps its locks.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.defaults.max_hold = Some(max_hold);
        self
    }

    /// How long the counter of an idle resource's fencing tokens stays on the nodes. Defaults to 24 h, and is at most
    /// 100 years.
    ///
    /// Tokens do not go back when it goes: a missing counter begins above the largest number of all resources. Its time
    /// begins anew whenever the token reaches a multiple of 64.
    pub fn fence_idle_ttl(mut self, fence_idle_ttl: Duration) -> Self {
        self.defaults.fence_idle_ttl = fence_idle_ttl.min(LONGEST_IDLE);
        self
    }

    /// What is allowed for clocks that run at different rates. Defaults to 1 % of the ttl + 2 ms.
    pub fn clock_drift(mut self, drift: ClockDrift) -> Self {
        self.defaults.drift = drift;
        self
    }

    /// How long [`connect`](Self::connect) waits for a quorum, and how long any later attempt to
    /// connect to a node may take. Defaults to 5 s.
    pub fn connect_timeout(mut self, connect_timeout: Duration) -> Self {
        self.connection.timeout = connect_timeout;
        self
    }

    /// What the names of all keys begin with. Fleets of locks with different prefixes do not see each
    /// other. Defaults to `quorumlock:`, or `quorumlock/` on etcd.
    pub fn key_prefix(mut self, key_prefix: impl Into<String>) -> Self {
        self.key_prefix = Some(key_prefix.into());
        self
    }

    /// How many acquire requests may be in flight to one node. Defaults to 1024.
    ///
    /// Waiting acquisitions send a quarter of this number at a time, and queue in the client beyond that. A
    /// `try_acquire` over the limit fails with [`NodeFailure::Overloaded`](crate::NodeFailure::Overloaded). Renewals and
    /// releases each have a separate limit of the same size.
    pub fn max_in_flight(mut self, max_in_flight: usize) -> Self {
        self.max_in_flight = max_in_flight;
        self
    }

    /// Says that no lock is held if no node knows of one: then the nodes vote at once, and not after a second.
    ///
    /// Right for tests, also after a `FLUSHALL` of all nodes. Production does not need it: left in a program, it gives
    /// away the locks that are held when all nodes lose their data.
    ///
    /// It also takes over servers from clients with another list of nodes. Stop these for their longest ttl before.
    pub fn new_fleet(mut self) -> Self {
        (self.new_fleet, self.existing_fleet) = (true, false);
        self
    }

    /// Says that locks may be held that no node knows of: after all nodes have lost their data, they wait for the
    /// longest ttl, and not for a second.
    ///
    /// It protects if all programs say so. The price is that the first lock on new servers waits as long.
    pub fn existing_fleet(mut self) -> Self {
        (self.new_fleet, self.existing_fleet) = (false, true);
        self
    }

    /// Lets a node with `appendonly yes` and `appendfsync always` vote at once after a restart.
    ///
    /// That is how it is configured *now*. A lock can be granted twice if it was not so when the server stopped, if its
    /// disk lost writes, or if it was given an older copy of its data.
    pub fn trust_durability(mut self) -> Self {
        self.trust_durability = true;
        self
    }

    /// Lets nodes vote on after they evicted keys. An evicted key is a lock given away.
    ///
    /// Without it, a node that has evicted keys waits like one that was flushed.
    pub fn allow_eviction(mut self) -> Self {
        self.allow_eviction = true;
        self
    }

    /// What this client is called in the keys of its locks, for [`holder`](Locker::holder): one word, as `pod-7`.
    pub fn identity(mut self, identity: impl Into<String>) -> Self {
        self.identity = Some(identity.into());
        self
    }

    /// Runs connections and renewal on a thread owned by the client, so that blocking application code cannot make it
    /// lose a lock. This is the default when [`connect`](Self::connect) is called on a multi-threaded runtime.
    ///
    /// The thread stops when the last clone and guard of the client are dropped, on [`Locker::shutdown`], or when the
    /// runtime that called `connect` shuts down. A hung process keeps its locks unless [`max_hold`](Self::max_hold) is
    /// set. Simulated clients ignore this option.
    pub fn dedicated_thread(mut self) -> Self {
        self.placement = Placement::DedicatedThread;
        self
    }

    /// Runs connections and renewal on the given runtime, which must have I/O and timers enabled.
    ///
    /// Passing [`Handle::current`] saves two thread switches per request, but a task that blocks that runtime can then
    /// delay renewal until locks expire. The client works until the given runtime shuts down, whichever runtime called
    /// [`connect`](Self::connect). Simulated clients ignore this option.
    pub fn runtime(mut self, handle: Handle) -> Self {
        self.placement = Placement::Runtime(handle);
        self
    }

    /// Lets nodes vote at once that may have forgotten locks. Only to show in a test what the wait is good for.
    #[cfg(feature = "sim")]
    #[cfg_attr(docsrs, doc(cfg(feature = "sim")))]
    pub fn without_quarantine(mut self) -> Self {
        self.make_wait = false;
        self
    }
}

impl fmt::Debug for LockerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockerBuilder")
            .field("nodes", &self.servers.len())
            .field("defaults", &self.defaults)
            .finish_non_exhaustive()
    }
}
