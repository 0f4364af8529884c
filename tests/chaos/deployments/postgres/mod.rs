//! A PostgreSQL primary with one standby, which the clients reach through one address.
//!
//! The seed decides whether the standby is synchronous, whether each server has a `PgBouncer`, and
//! whether a migration or the first client installs the schema.

mod pair;
mod schema;
mod outages;
mod operations;

use futures::future::LocalBoxFuture;
use quorumlock::conformance::chaos::{
    Deployment, Effect, Layer, Plan, Profile, Setting, Stage,
    workload::{Dice, Role},
};
use test_support::postgres as server;

use self::pair::Pair;
use super::{Kind, Servers};
use crate::network;

pub(super) const KINDS: &[Kind] = &[Kind {
    name: "postgres",
    settings: &[Setting::LongTtl, Setting::WithoutRenewal, Setting::TrustDurability],
    start: |plan| Box::new(Database::start(plan)),
}];

/// The primary and its standby count as one node.
const NODE: &[usize] = &[0];

const SERVER_FAULTS: [&str; 13] = [
    "freeze",
    "crash",
    "restart",
    "restart without clients",
    "killed connections",
    "failover",
    "switchover",
    "stalled standby",
    "slow commits",
    "restore",
    "rejected writes",
    "connection limit",
    "clock step",
];

struct Database {
    pair: Pair,
    plan: Plan,
}

impl Database {
    fn start(plan: &Plan) -> Self {
        let dice = Dice::new(plan.seed.rotate_left(32));
        let is_synchronous = dice.chance(40) || plan.setting == Setting::TrustDurability;
        let pair = Pair::start(is_synchronous, dice.chance(50));
        // A client of the previous release would install its own revision, which has no readers.
        let prefers_migration = dice.chance(50) || super::has_released_client();
        let is_migrated = schema::prepare(&pair.primary(), plan.setting, prefers_migration);
        pair.add_standby();
        if is_migrated && !is_synchronous && dice.chance(50) {
            // The standby misses the schema's first use, unless a fault reconnects it.
            pair.replication.cut();
        } else if is_synchronous {
            pair.set_synchronous(true);
        }
        Self { pair, plan: plan.clone() }
    }

    /// Returns the effects of a crash or promotion that loses no commit.
    fn recovery_effects(&self) -> &'static [Effect] {
        match self.plan.setting {
            Setting::TrustDurability => &[Effect::Stall],
            _ => &[Effect::Stall, Effect::Quarantine],
        }
    }
}

impl Deployment for Database {
    fn profile(&self) -> Profile {
        Profile::new("postgres", 1, self.plan.ttl)
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        let faults = SERVER_FAULTS.into_iter().map(|name| (name, Layer::Server));
        faults.chain([("fleet admit", Layer::Client)]).chain(network::faults()).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            match name {
                "freeze" => self.freeze(stage).await,
                "crash" => self.crash(stage).await,
                "restart" => self.restart(stage).await,
                "restart without clients" => stage.without_clients(self.restart(stage)).await,
                "killed connections" => self.kill_connections(stage),
                "failover" => self.fail_over(stage).await,
                "switchover" => self.switch_over(stage).await,
                "stalled standby" => self.stall_standby(stage).await,
                "slow commits" => self.slow_commits(stage).await,
                "restore" => self.restore(stage).await,
                "rejected writes" => self.reject_writes(stage).await,
                "connection limit" => self.limit_connections(stage).await,
                "clock step" => self.step_clock(stage),
                "fleet admit" => self.admit_at_random(stage).await,
                _ => network::inject(name, stage, NODE, &[&self.pair.front]).await,
            }
        })
    }

    fn requests(&self) -> Option<u64> {
        Some(self.pair.front.requests() + self.pair.front.connections())
    }
}

impl Servers for Database {
    fn urls(&self, _: &Role) -> String {
        format!("postgres://{}@{}/postgres", schema::USER, self.pair.front.addr())
    }
}
