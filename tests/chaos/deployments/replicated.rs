//! A Redis master and its replica behind one plain address, as a hosted service provides them.

use std::{cell::Cell, time::Duration};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::conformance::chaos::{
    Deployment,
    Effect::{self, LostLocks, LostRecords, MovedAddress, Quarantine, Stall, UndetectedLoss},
    Layer, Plan, Profile, Setting, Stage,
    workload::Role,
};
use tokio::time::sleep;

use super::{Kind, Servers, has_released_client};
use crate::{
    network,
    support::{Proxy, Server, eventually, timing::LIMIT},
};

const NAME: &str = "redis-replicated";
pub(super) const KIND: Kind = Kind {
    name: NAME,
    settings: &[Setting::LongTtl, Setting::WithoutRenewal],
    start: |plan| Box::new(Replicated::start(plan)),
};

const FAULTS: [&str; 3] = ["planned failover", "master crash", "replica crash"];
const FAILOVER: [Effect; 4] = [Stall, Quarantine, LostLocks, LostRecords];
/// The time between a client's inspections, by which the quarantine of a promoted server is longer.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(5);

struct Replicated {
    address: Proxy,
    servers: [Server; 2],
    master: Cell<usize>,
    ttl: Duration,
}

impl Replicated {
    fn start(plan: &Plan) -> Self {
        let servers = [(); 2].map(|()| Server::with_args(&["--repl-diskless-sync-delay", "0"]));
        let address = Proxy::start(servers[0].port());
        let this = Self { address, servers, master: Cell::new(0), ttl: plan.ttl };
        this.attach_replica();
        this
    }

    fn master(&self) -> &Server {
        &self.servers[self.master.get()]
    }

    fn replica(&self) -> &Server {
        &self.servers[1 - self.master.get()]
    }

    fn attach_replica(&self) {
        self.replica().ok(&["REPLICAOF", "127.0.0.1", &self.master().port().to_string()]);
        let is_attached = || self.replica().info("replication")["master_link_status"] == "up";
        eventually("replication", LIMIT, is_attached);
    }

    /// Open connections stay on the old master.
    fn promote_replica(&self) {
        self.master.set(1 - self.master.get());
        self.address.retarget(self.master().port());
        self.master().ok(&["REPLICAOF", "NO", "ONE"]);
    }

    /// Leaves the old master writable for longer than the quarantine of the new one.
    async fn switch_over(&self, stage: &Stage<'_>) {
        let risk = if has_released_client() { UndetectedLoss } else { MovedAddress };
        let _fault = stage.begin(&[0], &[&FAILOVER[..], &[risk]].concat());
        self.promote_replica();
        sleep(self.profile().quarantine + INSPECTION_INTERVAL).await;
        self.attach_replica();
    }

    async fn cause(&self, name: &str, stage: &Stage<'_>) {
        match name {
            "planned failover" => self.switch_over(stage).await,
            "master crash" => {
                let fault = stage.begin(&[0], &FAILOVER);
                self.master().kill();
                stage.wait().await;
                self.promote_replica();
                drop(fault);
                self.replica().restart();
                self.attach_replica();
            }
            "replica crash" => {
                let _fault = stage.begin(&[], &[]);
                self.replica().kill();
                stage.wait().await;
                self.replica().restart();
                self.attach_replica();
            }
            _ => network::inject_into_redis(name, stage, &[0], &[&self.address]).await,
        }
    }
}

impl Deployment for Replicated {
    fn profile(&self) -> Profile {
        let usual = Profile::new(NAME, 1, self.ttl);
        Profile { quarantine: usual.quarantine + INSPECTION_INTERVAL.mul_f64(1.02), ..usual }
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        FAULTS.map(|name| (name, Layer::Server)).into_iter().chain(network::faults()).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        self.cause(name, stage).boxed_local()
    }
}

impl Servers for Replicated {
    fn urls(&self, _: &Role) -> String {
        self.address.url()
    }
}
