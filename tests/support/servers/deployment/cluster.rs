//! A Cluster, and migrations of the slot that holds the locks.

use std::{assert_matches, time::Duration};

use super::{
    super::{Conn, Reply, Server},
    Deployment, NO_DELAY, is_in_sync, is_master, majority, wait_for,
};

const SLOTS: usize = 16_384;

/// Initially the masters come first, followed by their replicas, and server 0 is the lock master.
pub struct Cluster {
    servers: Vec<Server>,
    shards: usize,
    slot: i64,
}

impl Cluster {
    /// Three masters with one replica each, and automatic failover.
    pub fn start() -> Self {
        Self::form((0..6).map(|_| Self::node(&[])).collect(), 3)
    }

    /// Only the lock master has a replica, at index `shards`, which is only promoted on request.
    /// A shard keeps serving requests while another is down.
    pub fn manual(shards: usize) -> Self {
        let args =
            ["--cluster-replica-no-failover", "yes", "--cluster-require-full-coverage", "no"];
        Self::form((0..=shards).map(|_| Self::node(&args)).collect(), shards)
    }

    /// Starts a node that has not joined a Cluster yet.
    pub fn node(args: &[&str]) -> Server {
        Server::with_args(
            &[
                &["--cluster-enabled", "yes"],
                &["--cluster-node-timeout", "2000"],
                &["--cluster-replica-validity-factor", "0"],
                &NO_DELAY,
                args,
            ]
            .concat(),
        )
    }

    /// Forms a Cluster in which the first `shards` servers are masters.
    pub fn form(servers: Vec<Server>, shards: usize) -> Self {
        let slot = servers[0].command(&["CLUSTER", "KEYSLOT", "{quorumlock:}"]).into_int();
        let width = SLOTS.div_ceil(shards);
        let lock_range = usize::try_from(slot).expect("a slot") / width;
        for (index, server) in servers[..shards].iter().enumerate() {
            let first = (lock_range + index) % shards * width;
            let slots: Vec<String> =
                (first..SLOTS).take(width).map(|slot| slot.to_string()).collect();
            let mut command = vec!["CLUSTER", "ADDSLOTS"];
            command.extend(slots.iter().map(String::as_str));
            server.ok(&command);
        }
        for (index, server) in servers.iter().enumerate() {
            server.ok(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
        }
        wait_for("the nodes to meet", || introduce(&servers));
        for (replica, master) in servers[shards..].iter().zip(&servers) {
            wait_for("the replica to discover its master", || {
                replica.command(&["CLUSTER", "REPLICATE", &id(master)])
                    == Reply::Text("OK".to_owned())
            });
        }
        let this = Self { servers, shards, slot };
        this.settle();
        this
    }

    /// A URL with one node as its only seed.
    pub fn url_of(&self, index: usize) -> String {
        format!("redis-cluster://{}", self.servers[index].addr())
    }

    /// Marks the lock slot as migrating to another master.
    pub fn begin_migration(&self) -> Migration<'_> {
        let source = self.master_server();
        let is_target = |server: &&Server| server.port() != source.port() && is_master(server);
        let target = self.servers.iter().find(is_target).expect("another master");
        let slot = self.slot.to_string();
        target.ok(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &id(source)]);
        source.ok(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &id(target)]);
        Migration { source, target, slot }
    }

    /// Makes a replica follow the lock master.
    pub fn attach(&self, replica: usize) {
        self.servers[replica].ok(&["CLUSTER", "REPLICATE", &id(self.master_server())]);
    }

    fn is_settled(&self, server: &Server) -> bool {
        let nodes = text(server, "NODES");
        text(server, "INFO").contains("cluster_state:ok")
            && nodes.lines().count() == self.servers.len()
            && nodes.matches("master").count() == self.shards
            && ![",fail", "handshake", "disconnected"].iter().any(|flag| nodes.contains(flag))
            && self.servers.iter().all(|peer| nodes.contains(&format!(":{}@", peer.port())))
            && (is_master(server) || is_in_sync(server))
    }

    /// The port of the lock master according to `server`, if it replies.
    fn report(&self, server: &Server) -> Option<u16> {
        let mut conn = Conn::open(&server.addr(), Duration::from_millis(300)).ok()?;
        let Reply::Array(ranges) = conn.command(&["CLUSTER", "SLOTS"]).ok()? else { return None };
        ranges.iter().find_map(|range| {
            let Reply::Array(range) = range else { return None };
            let [Reply::Int(first), Reply::Int(last), Reply::Array(master), ..] = &**range else {
                return None;
            };
            let Reply::Int(port) = master.get(1)? else { return None };
            u16::try_from(*port).ok().filter(|_| (*first..=*last).contains(&self.slot))
        })
    }
}

impl Deployment for Cluster {
    fn url(&self) -> String {
        format!("{}?node={}", self.url_of(self.servers.len() - 1), self.servers[1].addr())
    }

    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn master(&self) -> Option<usize> {
        let reports: Vec<Option<u16>> =
            self.servers.iter().map(|server| self.report(server)).collect();
        majority(&self.servers, &reports)
    }

    fn switch_by_hand(&self) {
        self.servers[self.replicas()[0]].ok(&["CLUSTER", "FAILOVER"]);
    }

    fn set_automatic_failover(&self, replicas: &[usize], is_enabled: bool) {
        let value = if is_enabled { "no" } else { "yes" };
        for index in replicas {
            self.servers[*index].ok(&["CONFIG", "SET", "cluster-replica-no-failover", value]);
        }
    }

    fn relocate(&self, index: usize) {
        self.servers[index].relocate();
    }

    fn settle(&self) {
        wait_for("a healthy Cluster", || {
            let master = self.report(&self.servers[0]);
            master.is_some()
                && self
                    .servers
                    .iter()
                    .all(|server| self.is_settled(server) && self.report(server) == master)
        });
    }
}

/// Sends `MEET` to each node for the nodes that it does not know, and returns whether there were none.
/// A node abandons a handshake after the Cluster's node timeout, so one `MEET` may not be enough.
fn introduce(servers: &[Server]) -> bool {
    let mut have_all_met = true;
    for server in servers {
        let known = text(server, "NODES");
        for other in servers.iter().filter(|other| !known.contains(&id(other))) {
            server.ok(&["CLUSTER", "MEET", "127.0.0.1", &other.port().to_string()]);
            have_all_met = false;
        }
    }
    have_all_met
}

/// An unfinished migration of the lock slot.
pub struct Migration<'a> {
    source: &'a Server,
    target: &'a Server,
    slot: String,
}

impl Migration<'_> {
    pub fn move_only(&self, keys: &[&str]) {
        let port = self.target.port().to_string();
        let command = [&["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"], keys].concat();
        let reply = self.source.command(&command);
        assert_matches!(reply, Reply::Text(_), "{command:?}: {reply:?}");
    }

    pub fn move_keys(&self) {
        wait_for("all keys to move", || {
            let keys = self.source.command(&["CLUSTER", "GETKEYSINSLOT", &self.slot, "100"]);
            let keys: Vec<String> =
                keys.into_array().into_iter().filter_map(Reply::into_text).collect();
            if !keys.is_empty() {
                self.move_only(&keys.iter().map(String::as_str).collect::<Vec<_>>());
            }
            keys.is_empty()
        });
    }

    /// Moves the remaining keys and assigns the slot to the target.
    pub fn finish(self) {
        self.move_keys();
        for server in [self.target, self.source] {
            server.ok(&["CLUSTER", "SETSLOT", &self.slot, "NODE", &id(self.target)]);
        }
    }

    /// Leaves the slot with the source. No key may have moved.
    pub fn abort(self) {
        for server in [self.source, self.target] {
            server.ok(&["CLUSTER", "SETSLOT", &self.slot, "STABLE"]);
        }
    }
}

fn id(server: &Server) -> String {
    text(server, "MYID")
}

fn text(server: &Server, subcommand: &str) -> String {
    match server.command(&["CLUSTER", subcommand]) {
        Reply::Error(error) if error.starts_with("LOADING") => error,
        reply @ (Reply::Error(_) | Reply::Nil | Reply::Int(_) | Reply::Array(_)) => {
            panic!("{reply:?}")
        }
        Reply::Text(text) => text,
    }
}
