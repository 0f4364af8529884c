//! The servers behind each backend, and the faults that cases can inject.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use quorumlock::{Locker, LockerBuilder, sim::SimCluster};

use crate::support::{
    Conn, Fleet, Server,
    deployment::{Cluster, Deployment, wait_for},
    etcd::Etcds,
    mysql::MySql,
};

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Freeze,
    Thaw,
    Kill,
    Start,
}

/// Methods may block: cases run on the test's own thread, not on a runtime worker.
pub(crate) trait Store {
    fn builder(&self) -> LockerBuilder;

    /// The number of nodes that a client reports.
    fn nodes(&self) -> usize;

    fn apply(&self, node: usize, action: Action);

    /// Performs the routine maintenance of one node, which held locks must survive.
    fn maintain(&self, node: usize) {
        self.apply(node, Action::Kill);
        self.apply(node, Action::Start);
    }

    /// A TTL that outlasts the interruption caused by [`maintain`](Self::maintain).
    fn maintenance_ttl(&self) -> Duration {
        Duration::from_secs(4)
    }

    fn can_extend_beyond_ttl(&self) -> bool {
        true
    }

    fn has_virtual_time(&self) -> bool {
        false
    }
}

impl Store for SimCluster {
    fn builder(&self) -> LockerBuilder {
        Locker::builder().sim(self)
    }

    fn nodes(&self) -> usize {
        self.len()
    }

    fn apply(&self, node: usize, action: Action) {
        match action {
            Action::Freeze => self.freeze(node),
            Action::Thaw => self.thaw(node),
            Action::Kill => self.crash(node),
            Action::Start => self.restart(node),
        }
    }

    fn has_virtual_time(&self) -> bool {
        true
    }
}

fn redis(urls: &str) -> LockerBuilder {
    Locker::builder().urls(urls).node_timeout(Duration::from_secs(2))
}

fn apply_to_redis(server: &Server, action: Action) {
    match action {
        Action::Freeze => server.freeze(),
        Action::Thaw => server.thaw(),
        Action::Kill => server.kill(),
        Action::Start => server.restart(),
    }
}

/// A single Redis server, configured to keep its locks through a restart.
pub(crate) struct DurableNode(Server);

impl DurableNode {
    pub(crate) fn start() -> Self {
        Self(Server::with_args(&["--appendonly", "yes", "--appendfsync", "always"]))
    }
}

impl Store for DurableNode {
    fn builder(&self) -> LockerBuilder {
        redis(&self.0.url()).trust_durability()
    }

    fn nodes(&self) -> usize {
        1
    }

    fn apply(&self, _: usize, action: Action) {
        apply_to_redis(&self.0, action);
    }
}

/// A durable server under `volatile-lru`, which loses its locks, counters and job records ten times
/// per second. Queues are spared, because their eviction changes the order of waiters.
pub(crate) struct Evicting {
    node: DurableNode,
    _stop: mpsc::Sender<()>,
}

impl Evicting {
    pub(crate) fn start() -> Self {
        let args =
            "--appendonly yes --appendfsync always --maxmemory 1gb --maxmemory-policy volatile-lru";
        let server = Server::with_args(&args.split(' ').collect::<Vec<_>>());
        // Lowering `maxmemory` would also make the server refuse new locks.
        let evict = "for _, key in ipairs(redis.call('KEYS', '*')) do \
            if redis.call('PTTL', key) > 0 and redis.call('TYPE', key).ok == 'string' then redis.call('DEL', key) end end";
        let (addr, (stop, stopped)) = (server.addr(), mpsc::channel());
        thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout)
            {
                // Fails while a case has stopped the server.
                let conn = Conn::open(&addr, Duration::from_secs(1));
                conn.and_then(|mut conn| conn.command(&["EVAL", evict, "0"])).ok();
            }
        });
        Self { node: DurableNode(server), _stop: stop }
    }
}

impl Store for Evicting {
    fn builder(&self) -> LockerBuilder {
        self.node.builder()
    }

    fn nodes(&self) -> usize {
        1
    }

    fn apply(&self, node: usize, action: Action) {
        self.node.apply(node, action);
    }
}

impl Store for Fleet {
    fn builder(&self) -> LockerBuilder {
        redis(&self.urls().join(","))
    }

    fn nodes(&self) -> usize {
        self.len()
    }

    fn apply(&self, node: usize, action: Action) {
        apply_to_redis(&self[node], action);
    }
}

/// Sentinel or Cluster, without automatic failover.
pub(crate) struct Replicated<D>(pub(crate) D);

impl<D: Deployment> Store for Replicated<D> {
    fn builder(&self) -> LockerBuilder {
        redis(&self.0.url())
    }

    fn nodes(&self) -> usize {
        1
    }

    fn apply(&self, _: usize, action: Action) {
        apply_to_redis(self.0.master_server(), action);
    }

    fn maintain(&self, _: usize) {
        self.0.settle();
        let old = self.0.agreed_master();
        self.0.switch_by_hand();
        wait_for("a new master", || self.0.master().is_some_and(|master| master != old));
    }

    fn maintenance_ttl(&self) -> Duration {
        Duration::from_secs(6)
    }
}

/// A Cluster with one shard on each of its three masters.
pub(crate) struct Sharded(pub(crate) Cluster);

impl Store for Sharded {
    fn builder(&self) -> LockerBuilder {
        redis(&format!("{}&shards={}", self.0.url(), self.nodes()))
    }

    fn nodes(&self) -> usize {
        3
    }

    fn apply(&self, node: usize, action: Action) {
        apply_to_redis(&self.0.servers()[node], action);
    }
}

impl Store for Etcds {
    fn builder(&self) -> LockerBuilder {
        Locker::builder().urls(&self.urls().join(",").replace("http://", "etcd://"))
    }

    fn nodes(&self) -> usize {
        self.urls().len()
    }

    fn apply(&self, node: usize, action: Action) {
        match action {
            Action::Freeze => self.freeze(node),
            Action::Thaw => self.thaw(node),
            Action::Kill => self.kill(node),
            Action::Start => self.restart(node),
        }
    }

    fn maintain(&self, node: usize) {
        self.kill(node);
        self.restart(node);
        self.wait_until_healthy();
    }

    fn maintenance_ttl(&self) -> Duration {
        Duration::from_secs(9)
    }

    fn can_extend_beyond_ttl(&self) -> bool {
        false
    }
}

impl Store for MySql {
    fn builder(&self) -> LockerBuilder {
        Locker::builder().urls(&self.url())
    }

    fn nodes(&self) -> usize {
        1
    }

    fn apply(&self, _: usize, action: Action) {
        match action {
            Action::Freeze => self.freeze(),
            Action::Thaw => self.thaw(),
            Action::Kill => self.kill(),
            Action::Start => self.restart(),
        }
    }

    fn maintenance_ttl(&self) -> Duration {
        Duration::from_secs(10)
    }
}
