//! Three etcd members, each behind a proxy.
//!
//! One member's reply is enough for a client, so the checker sees the cluster as one node. A fault
//! affects that node only if it leaves no leader, or no member that the clients can reach.

mod members;

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::{
    conformance::chaos::{
        Deployment,
        Effect::{
            Latency, LostLocks, LostRecords, PausedLeader, Reordering, Stall, UndetectedLoss,
        },
        Layer, Plan, Profile, Setting, Stage,
        workload::Role,
    },
    etcd::etcd_client::AlarmAction,
};
use tokio::time::{sleep, timeout};

use self::members::{ALL, Members};
use super::{Kind, Servers, has_released_client};
use crate::{network, support::Proxy};

pub(super) const KINDS: &[Kind] = &[Kind {
    name: "etcd",
    settings: &[Setting::LongTtl, Setting::WithoutRenewal],
    start: Etcd::start,
}];

const FAULTS: [&str; 12] = [
    "leader crash",
    "follower crash",
    "majority crash",
    "leader pause",
    "follower pause",
    "majority pause",
    "leader transfer",
    "rolling restart",
    "restart without clients",
    "compaction",
    "full database",
    "restore",
];

/// The only node of the profile.
const CLUSTER: &[usize] = &[0];
/// How long a client may take to use a member again after its recovery.
const RECONNECTION: Duration = Duration::from_secs(3);
/// A shorter pause ends before another member can become the leader and renew a lease. No longer one is
/// safe, because a reader's lease or that of a paused client can have less than a second left.
const SAFE_PAUSE: Duration = Duration::from_millis(1300);

struct Etcd {
    members: Members,
    proxies: [Proxy; 3],
    ttl: Duration,
    /// The end of the latest fault that has caused an election.
    term_began: Cell<Instant>,
    impairments: RefCell<Vec<Impairment>>,
}

/// A period in which the clients cannot rely on some members.
struct Impairment {
    members: Vec<usize>,
    ended: Option<Instant>,
}

impl Etcd {
    fn start(plan: &Plan) -> Box<dyn Servers> {
        let members = Members::start();
        let proxies = ALL.map(|member| Proxy::start(members.0.port(member)));
        let term_began = Cell::new(Instant::now());
        Box::new(Self {
            members,
            proxies,
            ttl: plan.ttl,
            term_began,
            impairments: RefCell::default(),
        })
    }

    /// Runs a fault of `members`, and passes it the affected nodes: the cluster if this fault and
    /// other recent ones together cover all members, and otherwise none.
    async fn impair(&self, members: &[usize], fault: impl AsyncFnOnce(&[usize])) {
        let index = self.impairments.borrow().len();
        self.impairments.borrow_mut().push(Impairment { members: members.into(), ended: None });
        let is_impaired = |member| {
            self.impairments.borrow().iter().any(|one| {
                one.members.contains(member)
                    && one.ended.is_none_or(|ended| ended.elapsed() < RECONNECTION)
            })
        };
        fault(if ALL.iter().all(is_impaired) { CLUSTER } else { &[] }).await;
        self.impairments.borrow_mut()[index].ended = Some(Instant::now());
    }

    /// Stops `members` for `duration`, and records the election or the loss of the quorum that follows.
    async fn interrupt(
        &self,
        stage: &Stage<'_>,
        members: &[usize],
        duration: Duration,
        stop: impl AsyncFnOnce(),
        resume: impl AsyncFnOnce(),
    ) {
        let (leader, _) = self.members.leader(&ALL).await;
        let fault = async |nodes: &[usize]| {
            let _fault = stage.begin(if members.len() > 1 { CLUSTER } else { nodes }, &[Stall]);
            let mut election = (members == [leader]).then(|| stage.begin(CLUSTER, &[Stall]));
            stop().await;
            let elect = async {
                if election.is_some() {
                    self.members.leader(&others(members)).await;
                    election = None;
                }
                std::future::pending::<()>().await;
            };
            timeout(duration, elect).await.ok();
            resume().await;
            self.members.wait_until_serving(&ALL).await;
        };
        self.impair(members, fault).await;
    }

    async fn crash(&self, stage: &Stage<'_>, members: &[usize], duration: Duration) {
        let kill = async || members.iter().for_each(|member| self.members.0.kill(*member));
        let restart = async || members.iter().for_each(|member| self.members.0.restart(*member));
        self.interrupt(stage, members, duration, kill, restart).await;
    }

    /// A paused leader revokes leases after it resumes, which must only affect a released client.
    async fn pause(&self, stage: &Stage<'_>, members: &[usize]) {
        let (leader, term) = self.members.leader(&ALL).await;
        let (started, has_leader, mut revocations) = (Instant::now(), Cell::new(false), None);
        let freeze = async || {
            for member in members {
                self.members.0.freeze(*member);
            }
            has_leader.set(members.contains(&leader));
            // A follower that has just won an election has raised the term of another member.
            for member in others(members) {
                has_leader.set(has_leader.get() || self.members.term(member).await != term);
            }
        };
        let thaw = async || {
            if has_released_client() && has_leader.get() && started.elapsed() > SAFE_PAUSE {
                revocations = Some(stage.begin(CLUSTER, &[PausedLeader]));
            }
            for member in members {
                self.members.0.thaw(*member);
            }
        };
        self.interrupt(stage, members, stage.duration, freeze, thaw).await;
        if revocations.is_some() {
            for member in members {
                self.members.wait_for_proposals(*member).await;
            }
        }
    }

    /// Takes the backup from stopped members, because copying their files would pause the leader.
    async fn restore(&self, stage: &Stage<'_>) {
        let (etcds, mut backup) = (&self.members.0, None);
        let kill = async || ALL.into_iter().for_each(|member| etcds.kill(member));
        let copy = async || {
            backup = Some(etcds.back_up());
            for member in ALL {
                etcds.restart(member);
            }
        };
        self.interrupt(stage, &ALL, Duration::ZERO, kill, copy).await;
        stage.wait().await;
        // Released keys return until their leases expire, as if their acquisitions had run again.
        let effects = [Stall, LostLocks, LostRecords, UndetectedLoss, Reordering];
        let _fault = stage.begin(CLUSTER, &effects);
        etcds.restore(&backup.unwrap());
    }

    async fn inject_into_servers(&self, name: &str, stage: &Stage<'_>) {
        let (leader, term) = self.members.leader(&ALL).await;
        let (follower, any) = (stage.dice.pick(&others(&[leader])), stage.dice.pick(&ALL));
        let majority = if stage.dice.chance(40) { ALL.into() } else { others(&[any]) };
        match name {
            "leader crash" => self.crash(stage, &[leader], stage.duration).await,
            "follower crash" => self.crash(stage, &[follower], stage.duration).await,
            "majority crash" => self.crash(stage, &majority, stage.duration).await,
            "leader pause" => self.pause(stage, &[leader]).await,
            "follower pause" => self.pause(stage, &[follower]).await,
            "majority pause" => self.pause(stage, &majority).await,
            "leader transfer" => {
                let _fault = stage.named("transfer attempt").begin(CLUSTER, &[Stall]);
                if self.members.move_leader(leader, follower).await {
                    stage.confirm();
                }
                self.members.wait_until_serving(&ALL).await;
            }
            "rolling restart" => {
                for member in ALL {
                    self.crash(stage, &[member], stage.duration / 10).await;
                    sleep(stage.duration / 4).await;
                }
            }
            "restart without clients" => {
                stage.without_clients(self.crash(stage, &ALL, stage.duration).boxed_local()).await;
            }
            "compaction" => {
                let compact = async |nodes: &[usize]| {
                    let _fault = stage.named("compaction attempt").begin(nodes, &[Stall]);
                    if self.members.compact(leader).await {
                        stage.confirm();
                    }
                    self.members.defragment(any).await;
                };
                self.impair(&[any], compact).await;
            }
            "full database" => {
                // Acquisitions fail, but holders must keep their locks, unless they need new leases.
                let is_new_term = self.term_began.get().elapsed() < self.ttl;
                let _fault = stage.begin(CLUSTER, &[if is_new_term { Stall } else { Latency }]);
                self.members.alarm(any, AlarmAction::Activate).await;
                stage.wait().await;
                self.members.alarm(any, AlarmAction::Deactivate).await;
            }
            "restore" => self.restore(stage).await,
            _ => panic!("no fault is named {name}"),
        }
        if self.members.leader(&ALL).await.1 != term {
            self.term_began.set(Instant::now());
        }
    }

    async fn inject_into_network(&self, name: &str, stage: &Stage<'_>) {
        let one = stage.dice.pick(&ALL);
        let members = stage.dice.pick(&[&[one][..], &others(&[one]), &ALL]).to_vec();
        let proxies: Vec<_> = members.iter().map(|member| &self.proxies[*member]).collect();
        self.impair(&members, async |nodes| network::inject(name, stage, nodes, &proxies).await)
            .await;
    }
}

fn others(members: &[usize]) -> Vec<usize> {
    ALL.into_iter().filter(|member| !members.contains(member)).collect()
}

impl Deployment for Etcd {
    fn profile(&self) -> Profile {
        let usual = Profile::new("etcd", 1, self.ttl);
        // A new leader restarts each lease, and adds the election timeout.
        let expiry = usual.expiry + Duration::from_secs(2);
        Profile { quarantine: Duration::ZERO, expiry, ..usual }
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        FAULTS.into_iter().map(|name| (name, Layer::Server)).chain(network::faults()).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        if FAULTS.contains(&name) {
            self.inject_into_servers(name, stage).boxed_local()
        } else {
            self.inject_into_network(name, stage).boxed_local()
        }
    }

    /// Counts connections, because a member that is down or unreachable receives nothing else.
    fn requests(&self) -> Option<u64> {
        Some(self.proxies.iter().map(Proxy::connections).sum())
    }
}

impl Servers for Etcd {
    fn urls(&self, _role: &Role) -> String {
        self.proxies.each_ref().map(|proxy| format!("etcd://{}", proxy.addr())).join(",")
    }
}
