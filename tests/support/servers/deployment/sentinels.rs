//! One master, two replicas and three sentinels.

use std::collections::BTreeMap;

use super::{
    super::{Reply, Server},
    Deployment, NO_DELAY, is_in_sync, is_master, majority, wait_for,
};

type Fields = BTreeMap<String, String>;

/// Values of `down-after-milliseconds`.
const FAST_MS: u32 = 1_000;
const MANUAL_MS: u32 = 600_000;

pub struct Sentinels {
    servers: Vec<Server>,
    peers: Vec<Server>,
    down_after_ms: u32,
    has_short_periods: bool,
}

impl Sentinels {
    /// Fails over after one second, and uses Sentinel's default gossip periods.
    pub fn start() -> Self {
        Self::launch(FAST_MS, false)
    }

    /// Like [`Self::start`], with shorter gossip periods.
    pub fn fast() -> Self {
        Self::launch(FAST_MS, true)
    }

    /// Like [`Self::fast`], but only fails over on request.
    pub fn manual() -> Self {
        Self::launch(MANUAL_MS, true)
    }

    fn launch(down_after_ms: u32, has_short_periods: bool) -> Self {
        let servers: Vec<Server> = (0..3).map(|_| Server::with_args(&NO_DELAY)).collect();
        for replica in &servers[1..] {
            replicate(replica, &servers[0]);
        }
        let mut this = Self { servers, peers: Vec::new(), down_after_ms, has_short_periods };
        let conf = this.conf(&this.servers[0]);
        this.peers = (0..3).map(|_| Server::sentinel(&conf)).collect();
        (0..3).for_each(|index| this.set_periods(index));
        this.settle();
        this
    }

    fn conf(&self, master: &Server) -> String {
        format!(
            "sentinel monitor mymaster 127.0.0.1 {} 2\n\
             sentinel down-after-milliseconds mymaster {}\n\
             sentinel failover-timeout mymaster 3000\n",
            master.port(),
            self.down_after_ms
        )
    }

    fn set_periods(&self, index: usize) {
        if self.has_short_periods {
            for (name, ms) in
                [("publish-period", "400"), ("info-period", "1000"), ("tilt-period", "1000")]
            {
                // Redis 6 rejects this command, which only makes the test slower.
                self.peers[index].command(&["SENTINEL", "DEBUG", name, ms]);
            }
        }
    }

    /// Sentinels only discover the master's direct replicas. They miss a relocated server if its
    /// master is demoted by a second failover.
    fn adopt_chained_replicas(&self, master: usize) {
        let port = self.servers[master].port().to_string();
        for replica in self.servers.iter().filter(|server| !is_master(server)) {
            let parent = replica.port().to_string();
            for server in &self.servers {
                let is_chained = server.info("replication").get("master_port") == Some(&parent);
                if is_chained && is_master(&self.servers[master]) {
                    server.ok(&["REPLICAOF", "127.0.0.1", &port]);
                }
            }
        }
    }

    pub fn sentinels(&self) -> &[Server] {
        &self.peers
    }

    /// A URL with one sentinel as its only seed.
    pub fn url_of(&self, index: usize) -> String {
        format!("redis-sentinel://{}?sentinelServiceName=mymaster", self.peers[index].addr())
    }

    pub fn restart_sentinel(&self, index: usize) {
        self.peers[index].restart();
        self.set_periods(index);
    }

    /// Restarts a sentinel on a new port with the same ID.
    pub fn relocate_sentinel(&self, index: usize) {
        self.peers[index].relocate();
        self.set_periods(index);
    }

    /// Replaces a sentinel with one that has a new port and ID. The others still list the old one.
    pub fn replace_sentinel(&self, index: usize) {
        self.peers[index].replace_sentinel(&self.conf(self.master_server()));
        self.set_periods(index);
        self.settle();
    }

    /// Waits until every sentinel has lost its connection to the master, and has an unanswered ping.
    pub fn wait_until_master_is_missed(&self) {
        wait_for("the sentinels to miss the master", || {
            self.peers.iter().all(|sentinel| {
                let report = fields(sentinel.command(&["SENTINEL", "MASTER", "mymaster"]));
                report["flags"].contains("disconnected") && report["last-ping-sent"] != "0"
            })
        });
    }

    /// Runs `SENTINEL RESET` on one sentinel at a time.
    pub fn reset(&self) {
        for sentinel in &self.peers {
            assert_eq!(sentinel.command(&["SENTINEL", "RESET", "mymaster"]), Reply::Int(1));
            self.settle();
        }
    }
}

impl Deployment for Sentinels {
    fn url(&self) -> String {
        format!("{}&node={}", self.url_of(0), self.peers[1].addr())
    }

    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn master(&self) -> Option<usize> {
        majority(&self.servers, &self.peers.iter().map(master_port).collect::<Vec<_>>())
    }

    /// Repeats the request, because a sentinel abandons a promotion that exceeds `failover-timeout`.
    fn switch_by_hand(&self) {
        let sentinel = &self.peers[0];
        let old = master_port(sentinel);
        wait_for("a sentinel to promote a replica", || {
            // Read before the port, so that a failover that ends in between is not repeated.
            let report = fields(sentinel.command(&["SENTINEL", "MASTER", "mymaster"]));
            if master_port(sentinel) != old {
                return true;
            }
            if !report["flags"].contains("failover_in_progress") {
                sentinel.command(&["SENTINEL", "FAILOVER", "mymaster"]);
            }
            false
        });
    }

    fn set_automatic_failover(&self, _replicas: &[usize], is_enabled: bool) {
        let ms = if is_enabled { FAST_MS } else { MANUAL_MS }.to_string();
        for sentinel in &self.peers {
            sentinel.ok(&["SENTINEL", "SET", "mymaster", "down-after-milliseconds", &ms]);
        }
    }

    fn relocate(&self, index: usize) {
        self.servers[index].relocate();
        replicate(&self.servers[index], self.master_server());
    }

    fn settle(&self) {
        wait_for("two replicas, and sentinels that list each other", || {
            let Some(master) = self.master() else { return false };
            self.adopt_chained_replicas(master);
            let is_current = |sentinel: &Server| {
                let report = fields(sentinel.command(&["SENTINEL", "MASTER", "mymaster"]));
                report["flags"] == "master"
                    && report["port"] == self.servers[master].port().to_string()
                    && healthy(sentinel, "REPLICAS", &self.servers) == 2
                    && healthy(sentinel, "SENTINELS", &self.peers) == 2
            };
            self.peers.iter().all(is_current)
                && self.replicas().iter().filter(|index| is_in_sync(&self.servers[**index])).count()
                    == 2
        });
    }
}

fn master_port(sentinel: &Server) -> Option<u16> {
    let address = sentinel.command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]);
    address.into_array().pop()?.into_text()?.parse().ok()
}

fn replicate(replica: &Server, master: &Server) {
    replica.ok(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    wait_for("the initial sync", || is_in_sync(replica));
}

/// How many of `servers` the sentinel lists as reachable at their current port.
///
/// Omits a replica that the sentinel last saw as a master, because it would undo its promotion.
fn healthy(sentinel: &Server, list: &str, servers: &[Server]) -> usize {
    let is_healthy = |entry: &Fields| {
        !["s_down", "disconnected"].iter().any(|flag| entry["flags"].contains(flag))
            && entry.get("role-reported").is_none_or(|role| role != "master")
            && servers.iter().any(|server| server.port().to_string() == entry["port"])
    };
    let entries = sentinel.command(&["SENTINEL", list, "mymaster"]).into_array();
    entries.into_iter().map(fields).filter(is_healthy).count()
}

fn fields(reply: Reply) -> Fields {
    let words: Vec<String> = reply.into_array().into_iter().filter_map(Reply::into_text).collect();
    words.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}
