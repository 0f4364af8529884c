//! Independent Redis masters: one, three or five processes, one that is also a cache, or containers.
//!
//! A client reaches a [`Node`] through a [`Proxy`]. All faults that send commands to a node are in
//! one layer, so they find it running.

mod docker;
mod acl;
mod node;
mod cache;
mod crashes;
mod changes;
mod admit;

use std::{cell::Cell, env, time::Duration};

use futures::future::LocalBoxFuture;
use quorumlock::conformance::chaos::{
    Deployment, Effect, Layer, Plan, Profile, Setting, Stage,
    workload::{Dice, Role},
};
use tempfile::TempDir;

use self::{
    cache::Cache,
    node::{Node, Persistence, Runtime},
};
use super::{Kind, Servers};
use crate::{
    network,
    support::{
        Proxy,
        provider::{Provider, Quirk},
        wall_clock::build_shim,
    },
};

const SETTINGS: &[Setting] =
    &[Setting::LongTtl, Setting::WithoutRenewal, Setting::TrustDurability, Setting::NarrowAcl];

const EVICTING: &str = "redis-evicting";
const DOCKER: &str = "redis-docker";

pub(super) const KINDS: &[Kind] = &[
    Kind { name: "redis-1", settings: SETTINGS, start: |plan| start("redis-1", 1, plan) },
    Kind { name: "redis-3", settings: SETTINGS, start: |plan| start("redis-3", 3, plan) },
    Kind { name: "redis-5", settings: SETTINGS, start: |plan| start("redis-5", 5, plan) },
    Kind { name: EVICTING, settings: SETTINGS, start: |plan| start(EVICTING, 1, plan) },
];

/// Returns the deployment in containers if `DEPLOYMENT` names it, or else if Docker has an image.
pub(super) fn in_docker() -> Option<Kind> {
    let is_listed = env::var("DEPLOYMENT").map_or_else(
        |_| docker::Image::find().is_some(),
        |names| names.split(',').any(|name| name == DOCKER),
    );
    let kind = Kind { name: DOCKER, settings: SETTINGS, start: |plan| start(DOCKER, 3, plan) };
    is_listed.then_some(kind)
}

struct Masters {
    name: &'static str,
    setting: Setting,
    ttl: Duration,
    persistence: Persistence,
    /// The `maxmemory` and the `maxmemory-policy` between faults.
    memory: (&'static str, &'static str),
    /// Whether a fault has evicted keys that the mirror may not have protected.
    has_evicted: Cell<bool>,
    has_clocks: bool,
    _cache: Option<Cache>,
    proxies: Vec<Proxy>,
    /// Only a single server has one, because several have too short a node timeout for a second hop
    /// on a busy machine.
    provider: Option<Provider>,
    /// The provider's quirks between faults.
    quirks: Vec<Quirk>,
    nodes: Vec<Node>,
    _dir: TempDir,
}

fn start(name: &'static str, count: usize, plan: &Plan) -> Box<dyn Servers> {
    // The plan and the faults use the first draws of the seed and of its complement.
    let (dice, setting) = (Dice::new(plan.seed).fork(), plan.setting);
    let dir = tempfile::tempdir().unwrap();
    let runtime = if name == DOCKER {
        Runtime::Docker(docker::Image::find().expect("an image; run docker/build-images redis:8.0"))
    } else {
        Runtime::Process(build_shim(dir.path()).expect("a C compiler for docker/clock_shim.c"))
    };
    let persistence = if setting == Setting::TrustDurability {
        Persistence::SyncedLog
    } else {
        dice.pick(&[Persistence::None, Persistence::Snapshots, Persistence::Log])
    };
    let memory = if name == EVICTING {
        (cache::MAX_MEMORY, dice.pick(&cache::POLICIES))
    } else {
        ("0", "noeviction")
    };
    let config = format!(
        "{}\n{}\nmaxmemory {}\nmaxmemory-policy {}\n",
        persistence.config(),
        acl::config(),
        memory.0,
        memory.1
    );
    let node = |index: usize| Node::start(&runtime, dir.path().join(index.to_string()), &config);
    let nodes: Vec<_> = (0..count).map(node).collect();
    // Some hosted services never report their policy.
    let mut quirks = Vec::new();
    if name == EVICTING && dice.chance(30) {
        quirks.push(Quirk::MissingInfoField("maxmemory_policy"));
    }
    let provider = (count == 1).then(|| Provider::without_recording(nodes[0].port(), &quirks));
    let proxy = |node: &Node| Proxy::start(provider.as_ref().map_or(node.port(), Provider::port));
    // Beside a client with the old ACL, constant evictions would be one endless quarantine.
    let has_cache = name == EVICTING && setting != Setting::NarrowAcl;
    Box::new(Masters {
        name,
        setting,
        ttl: plan.ttl,
        persistence,
        memory,
        has_evicted: Cell::new(false),
        has_clocks: !matches!(runtime, Runtime::Docker(docker::Image { shim: None, .. })),
        _cache: has_cache.then(|| Cache::start(nodes[0].port())),
        proxies: nodes.iter().map(proxy).collect(),
        provider,
        quirks,
        nodes,
        _dir: dir,
    })
}

impl Masters {
    fn urls_of(&self, user: &str) -> String {
        let url = |proxy: &Proxy| format!("redis://{user}:{}@{}", acl::PASSWORD, proxy.addr());
        self.proxies.iter().map(url).collect::<Vec<_>>().join(",")
    }

    /// Whether the mirror has had every lock and job record from the start.
    fn is_protected(&self) -> bool {
        self.name == EVICTING && self.setting != Setting::NarrowAcl
    }

    fn each(&self, nodes: &[usize], action: impl Fn(&Node)) {
        nodes.iter().map(|index| &self.nodes[*index]).for_each(action);
    }

    async fn inject(&self, name: &str, stage: &Stage<'_>) {
        let nodes = &stage.some_nodes();
        match name {
            "freeze" => {
                let _fault = stage.begin(nodes, &[Effect::Stall]);
                self.each(nodes, Node::freeze);
                stage.wait().await;
                self.each(nodes, Node::thaw);
            }
            "crash" => self.crash(stage, nodes).await,
            "rolling restart" => self.restart_in_turn(stage).await,
            "restart without clients" => stage.without_clients(self.crash(stage, nodes)).await,
            "restore" => self.restore(stage, nodes).await,
            "flush" => self.flush(stage, nodes),
            "script flush" => {
                let _fault = stage.begin(nodes, &[]);
                self.each(nodes, |node| node.run("SCRIPT FLUSH"));
            }
            "killed connections" => {
                let _fault = stage.begin(nodes, &[Effect::Stall]);
                for user in acl::USERS {
                    self.each(nodes, |node| node.run(&format!("CLIENT KILL USER {user}")));
                }
            }
            "clock step" => self.step_clocks(stage, nodes),
            "policy change" => self.change_policy(stage, nodes).await,
            "eviction" => self.evict(stage, nodes).await,
            "full server" => self.fill(stage, nodes).await,
            "read-only server" => self.demote(stage, nodes).await,
            "revoked permission" => self.revoke(stage, nodes).await,
            "missing INFO fields" => self.hide_fields(stage, nodes).await,
            "fleet admit" => self.admit(stage).await,
            _ => {
                let proxies: Vec<_> = nodes.iter().map(|index| &self.proxies[*index]).collect();
                network::inject_into_redis(name, stage, nodes, &proxies).await;
            }
        }
    }
}

impl Deployment for Masters {
    fn profile(&self) -> Profile {
        Profile::new(self.name, self.nodes.len(), self.ttl)
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        let (is_cache, is_single) = (self.name == EVICTING, self.nodes.len() == 1);
        let faults = [
            ("freeze", true),
            ("crash", true),
            ("rolling restart", !is_single),
            ("restart without clients", true),
            // `trust_durability` rules out backups.
            ("restore", self.setting != Setting::TrustDurability),
            ("flush", true),
            ("script flush", true),
            ("killed connections", true),
            ("clock step", self.has_clocks && !is_cache),
            ("policy change", is_cache),
            ("eviction", true),
            ("full server", true),
            ("read-only server", !is_cache),
            ("revoked permission", !is_cache),
            ("missing INFO fields", is_single),
        ];
        let faults = faults.into_iter().filter(|(_, applies)| *applies);
        let faults = faults.map(|(name, _)| (name, Layer::Server));
        faults.chain([("fleet admit", Layer::Client)]).chain(network::faults()).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.inject(name, stage))
    }

    fn requests(&self) -> Option<u64> {
        // The server's own counters include the cache, restart with it, and are unavailable while
        // it is frozen.
        self.provider.as_ref().map(Provider::requests)
    }
}

impl Servers for Masters {
    fn urls(&self, role: &Role) -> String {
        let is_narrow = self.setting == Setting::NarrowAcl && role.slot == 1;
        self.urls_of(if is_narrow { acl::OLD_USER } else { acl::USER })
    }
}
