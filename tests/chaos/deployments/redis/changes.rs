//! The faults that change a running server.

use std::{
    net::{Ipv4Addr, TcpListener},
    time::Duration,
};

use quorumlock::conformance::chaos::{
    Effect::{self, ClockJump, ClockSetBack, Latency, LostLocks, LostRecords, Quarantine, Stall},
    Stage,
};
use tokio::time::sleep;

use super::{EVICTING, Masters, acl, cache, node::Persistence};
use crate::support::provider::Quirk;

/// A full server refuses acquisitions but renews locks, so unlike a stall, it excuses no lost lock.
const FULL: Effect = Latency;
/// How long the clients may take to detect an eviction, with a margin.
const DETECTION: Duration = Duration::from_secs(7);
/// The fields that the manual describes as optional.
const OPTIONAL_FIELDS: [&str; 9] = [
    "role",
    "loading",
    "cluster_enabled",
    "redis_version",
    "maxmemory_policy",
    "evicted_keys",
    "server_time_usec",
    "connected_slaves",
    "master_replid2",
];

impl Masters {
    pub(super) fn step_clocks(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let (effect, sign) = stage.dice.pick(&[(ClockJump, 1), (ClockSetBack, -1)]);
        let ms = i64::try_from(stage.duration.as_millis()).unwrap();
        let _fault = stage.begin(nodes, &[effect]);
        self.each(nodes, |node| node.step_clock(sign * ms));
    }

    /// Gives a cache another policy for a while. It is full as soon as it stops evicting.
    pub(super) async fn change_policy(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let is_evicting = stage.dice.chance(50);
        let policy = if is_evicting { stage.dice.pick(&cache::POLICIES) } else { "noeviction" };
        if policy == self.memory.1 {
            return;
        }
        let _fault = stage.begin(nodes, if is_evicting { &[] } else { &[FULL] });
        self.each(nodes, |node| node.configure("maxmemory-policy", policy));
        stage.wait().await;
        self.reset_memory(nodes);
    }

    /// Enables eviction, and evicts every key with a TTL at once or a while later.
    pub(super) async fn evict(&self, stage: &Stage<'_>, nodes: &[usize]) {
        if self.name != EVICTING {
            let _fault = stage.begin(nodes, &[]);
            let policy = stage.dice.pick(&cache::POLICIES);
            self.each(nodes, |node| node.configure("maxmemory-policy", policy));
            self.each(nodes, |node| node.configure("maxmemory", "1gb"));
            sleep(stage.dice.pick(&[Duration::ZERO, stage.duration])).await;
        }
        let unprotected = [FULL, Quarantine, LostLocks, LostRecords];
        let _fault = stage.begin(nodes, if self.is_protected() { &[FULL] } else { &unprotected });
        self.each(nodes, |node| node.configure("maxmemory", "1"));
        sleep(Duration::from_millis(200)).await;
        if !self.is_protected() {
            self.has_evicted.set(true);
            // The guarantees allow a second holder until a client has detected the eviction. A server
            // that stays full for that long grants nothing, so the fault needs no such excuse.
            self.each(nodes, |node| node.configure("maxmemory-policy", "noeviction"));
            sleep(DETECTION).await;
        }
        self.reset_memory(nodes);
    }

    /// Leaves the nodes without memory. Those that will be just as full afterwards may also crash.
    pub(super) async fn fill(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let _fault = stage.begin(nodes, &[FULL]);
        self.each(nodes, |node| node.configure("maxmemory-policy", "noeviction"));
        self.each(nodes, |node| node.configure("maxmemory", "1"));
        let has_log = matches!(self.persistence, Persistence::Log | Persistence::SyncedLog);
        // A cache that restarts under `noeviction` would no longer be protected.
        if has_log && self.name != EVICTING && stage.dice.chance(50) {
            self.crash(stage, nodes).await;
        }
        stage.wait().await;
        self.reset_memory(nodes);
    }

    fn reset_memory(&self, nodes: &[usize]) {
        self.each(nodes, |node| node.configure("maxmemory", self.memory.0));
        self.each(nodes, |node| node.configure("maxmemory-policy", self.memory.1));
    }

    /// Makes the nodes replicas of a master that never replies, so that they keep their data.
    pub(super) async fn demote(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let master = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let command = format!("REPLICAOF 127.0.0.1 {}", master.local_addr().unwrap().port());
        let _fault = stage.begin(nodes, &[Stall]);
        self.each(nodes, |node| node.run(&command));
        stage.wait().await;
        self.each(nodes, |node| node.run("REPLICAOF NO ONE"));
    }

    pub(super) async fn revoke(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let is_required = stage.dice.chance(70);
        let command = stage.dice.pick(if is_required { &acl::REQUIRED } else { &acl::OPTIONAL });
        let set = |sign| {
            for user in acl::USERS {
                self.each(nodes, |node| node.run(&format!("ACL SETUSER {user} {sign}{command}")));
            }
        };
        let _fault = stage.begin(nodes, if is_required { &[Stall] } else { &[] });
        set('-');
        stage.wait().await;
        set('+');
    }

    pub(super) async fn hide_fields(&self, stage: &Stage<'_>, nodes: &[usize]) {
        let provider = self.provider.as_ref().unwrap();
        let fields: Vec<_> =
            OPTIONAL_FIELDS.into_iter().filter(|_| stage.dice.chance(50)).collect();
        // A count that disappears or returns has changed, so unprotected locks may have been evicted.
        let is_in_doubt = fields.contains(&"evicted_keys") && !self.is_protected();
        let _fault = stage.begin(nodes, if is_in_doubt { &[Quarantine] } else { &[] });
        let mut quirks = self.quirks.clone();
        quirks.extend(fields.into_iter().map(Quirk::MissingInfoField));
        provider.set_quirks(&quirks);
        // Only an inspection reads the fields.
        sleep(stage.duration.max(DETECTION)).await;
        provider.set_quirks(&self.quirks);
        // The count's return starts another quarantine, at the next inspection.
        sleep(if is_in_doubt { DETECTION } else { Duration::ZERO }).await;
    }
}
