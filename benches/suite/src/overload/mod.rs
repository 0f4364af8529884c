//! Offers slow servers more calls than they can serve, and stalls them under a light load.

mod hot;
mod slow;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use rand::RngExt;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::{hot::Hot, slow::Schedule};
use crate::{
    dataset::{Dataset, Metric, grouped},
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, in_turn, runtime},
    support::Fleet,
};

pub const NAME: &str = "overload";
pub const SERVED: Metric = Metric::new("calls served per second", "");

/// The calls per second of each point in the chart.
pub const OFFERED: [u32; 6] = [150, 300, 450, 900, 1_500, 3_000];
pub const KINDS: [Kind; 2] = [Kind::Ours, Kind::Rslock];
const CLIENTS: usize = 50;
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);
const STALL: Duration = Duration::from_secs(3);
const NEVER: Duration = Duration::from_hours(1);

#[derive(Clone, Copy)]
enum Load {
    ClosedLoop,
    Steady(u32),
    AfterStall(u32),
    OneName(Hot),
}

pub fn setting(offered: u32) -> String {
    format!("{} calls per second", grouped(offered as usize))
}

impl Load {
    fn setting(self) -> String {
        match self {
            Self::ClosedLoop => "Capacity: one call after another on each client".to_owned(),
            Self::Steady(offered) => setting(offered),
            Self::AfterStall(offered) => {
                format!("{} without a timeout, 10 s after a stall of 3 s", setting(offered))
            }
            Self::OneName(hot) => hot.setting(),
        }
    }
}

pub fn run(plan: Plan, data: &mut Dataset) {
    let mut loads = vec![Load::ClosedLoop];
    loads.extend(OFFERED.map(Load::Steady));
    loads.push(Load::AfterStall(OFFERED[0]));
    loads.extend(Hot::ALL.map(Load::OneName));

    for load in plan.settings(&loads) {
        for round in 0..plan.pick(3, 1) {
            for kind in in_turn(&KINDS, round) {
                let fleet = Fleet::start(3);
                // Ending the runtime also ends the proxies, and the calls that are still waiting.
                let served = runtime().block_on(measure(kind, &fleet, *load));
                data.add(NAME, &load.setting(), SERVED, kind, served);
            }
        }
    }
}

/// Returns the successful calls per second, once the load has settled.
async fn measure(kind: Kind, fleet: &Fleet, load: Load) -> f64 {
    const PERIOD: Duration = Duration::from_secs(4);

    let mut urls = Vec::new();
    let mut schedules = Vec::new();
    for server in fleet {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        urls.push(format!("redis://{}", listener.local_addr().expect("an address")));
        let schedule = Schedule::new();
        tokio::spawn(slow::serve(listener, server.port(), schedule.clone()));
        schedules.push(schedule);
    }
    let mut clients = Clients { all: Vec::new(), served: Arc::default() };
    for index in 0..CLIENTS {
        let client = AnyLocker::connect(kind, &urls, TTL).await.expect("a client");
        client.pair(&format!("first:{index}")).await.expect("a lock");
        clients.all.push(client);
    }

    let served = Arc::clone(&clients.served);
    match load {
        Load::ClosedLoop => drop(tokio::spawn(clients.keep_busy())),
        Load::Steady(offered) => drop(tokio::spawn(clients.offer(offered, GIVE_UP_AFTER, None))),
        Load::OneName(hot) => {
            tokio::spawn(clients.offer(hot.offered(), GIVE_UP_AFTER, Some(hot)));
        }
        Load::AfterStall(offered) => {
            tokio::spawn(clients.offer(offered, NEVER, None));
            for schedule in &schedules {
                schedule.add(STALL);
            }
            sleep(STALL + Duration::from_secs(10).saturating_sub(PERIOD)).await;
        }
    }
    sleep(PERIOD).await;

    served.store(0, Ordering::Relaxed);
    sleep(PERIOD).await;
    f64::from(served.load(Ordering::Relaxed)) / PERIOD.as_secs_f64()
}

struct Clients {
    all: Vec<AnyLocker>,
    served: Arc<AtomicU32>,
}

impl Clients {
    async fn keep_busy(self) {
        let mut tasks = JoinSet::new();
        for (index, client) in self.all.into_iter().enumerate() {
            let served = Arc::clone(&self.served);
            tasks.spawn(async move {
                for round in 0..u64::MAX {
                    let is_served = client.pair(&format!("order:{index}:{round}")).await.is_ok();
                    served.fetch_add(is_served.into(), Ordering::Relaxed);
                }
            });
        }
        tasks.join_all().await;
    }

    /// Starts each call on a random client, whether or not the earlier ones have ended.
    async fn offer(self, per_second: u32, give_up_after: Duration, hot: Option<Hot>) {
        let started = Instant::now();
        for call in 0..u64::MAX {
            sleep_until(started + Duration::from_secs(call) / per_second).await;
            let client = self.all[rand::rng().random_range(0..CLIENTS)].clone();
            let served = Arc::clone(&self.served);
            tokio::spawn(async move {
                let is_served = async {
                    match hot {
                        Some(hot) => hot.call(&client).await,
                        None => client.pair(&format!("order:{call}")).await.is_ok(),
                    }
                };
                let is_served = timeout(give_up_after, is_served).await.unwrap_or(false);
                served.fetch_add(is_served.into(), Ordering::Relaxed);
            });
        }
    }
}
