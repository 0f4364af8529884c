//! Many calls for one name, on servers that they can overload.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::{join, join_all};
use quorumlock::{LockGuard, LockOptions, Locker, RunError, sim::SimCluster};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    fixture::{connect, new_cluster, succeed, two_clients},
    support::timing::{HOUR, MS, SECS},
};

const CLIENTS: usize = 8;
/// About how many calls per second the servers could refuse one by one.
const CAPACITY: u32 = 125;
const WORK: Duration = Duration::from_millis(100);
const COOLDOWN: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
enum Recipe {
    Run,
    TryRun,
    Once,
    OncePer,
}

impl Recipe {
    const ALL: [Self; 4] = [Self::Run, Self::TryRun, Self::Once, Self::OncePer];

    /// Counts the work in `finished` if it runs to its end.
    async fn call(self, locker: Locker, finished: Arc<AtomicUsize>) {
        let work = async || {
            sleep(WORK).await;
            finished.fetch_add(1, Relaxed);
        };
        let body = async |_: &_| {
            work().await;
            Ok::<_, RunError>(())
        };
        let job = async |_: &mut _| {
            work().await;
            Ok::<_, !>(())
        };
        match self {
            // The Guide advises a wait that ends before the caller gives up.
            Self::Run => {
                let options = LockOptions::new().wait_timeout(MS(500));
                drop(locker.with_options(options).run("hot", body).await);
            }
            Self::TryRun => drop(locker.try_run("hot", body).await),
            Self::Once => drop(locker.once("hot", COOLDOWN, job).await),
            Self::OncePer => drop(locker.once_per("hot", COOLDOWN, job).await),
        }
    }
}

struct Service {
    cluster: SimCluster,
    clients: Vec<Locker>,
    unrelated: Vec<LockGuard>,
    recipe: Recipe,
    finished: Arc<AtomicUsize>,
    calls: JoinSet<()>,
}

impl Service {
    async fn start(nodes: usize, recipe: Recipe, options: LockOptions) -> Self {
        let cluster = new_cluster(nodes);
        let mut clients = Vec::new();
        let mut unrelated = Vec::new();
        for index in 0..CLIENTS {
            let locker = connect(&cluster).await;
            unrelated.push(locker.acquire(&format!("held:{index}")).await.unwrap());
            clients.push(locker.with_options(options));
        }
        (0..nodes).for_each(|node| cluster.limit_speed(node, Duration::from_micros(400)));
        let (finished, calls) = Default::default();
        Self { cluster, clients, unrelated, recipe, finished, calls }
    }

    /// Starts calls at a steady rate, and returns how often the work has finished meanwhile.
    async fn offer(&mut self, per_second: u32, seconds: u32, give_up_after: Duration) -> usize {
        for locker in self.clients.iter().cycle().take((per_second * seconds) as usize) {
            let call = self.recipe.call(locker.clone(), Arc::clone(&self.finished));
            self.calls.spawn(async move { timeout(give_up_after, call).await.unwrap_or(()) });
            sleep(SECS(1) / per_second).await;
        }
        self.finished.swap(0, Relaxed)
    }

    async fn stall(&mut self, per_second: u32) {
        (0..self.cluster.len()).for_each(|node| self.cluster.freeze(node));
        self.offer(per_second, 3, HOUR).await;
        (0..self.cluster.len()).for_each(|node| self.cluster.thaw(node));
    }

    /// Checks that the work finishes at least once per second, and that no lock was lost.
    async fn assert_work_runs(&mut self, per_second: u32, give_up_after: Duration) {
        self.offer(per_second, 3, give_up_after).await;
        let finished = self.offer(per_second, 4, give_up_after).await;
        let scenario = format!("{:?} on {} nodes", self.recipe, self.cluster.len());
        assert!(finished >= 4, "{scenario}: {finished}");
        assert!(!self.unrelated.iter().any(LockGuard::is_lost), "{scenario}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn work_runs_again_after_a_stall() {
    for nodes in [1, 3, 5] {
        for recipe in Recipe::ALL {
            let mut service = Service::start(nodes, recipe, LockOptions::new()).await;
            service.stall(CAPACITY / 2).await;
            service.assert_work_runs(CAPACITY / 2, HOUR).await;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn work_runs_in_and_after_a_spike() {
    for nodes in [1, 3, 5] {
        for recipe in Recipe::ALL {
            let mut service = Service::start(nodes, recipe, LockOptions::new()).await;
            // The lock limits `run` to ten calls per second, so this is six times its capacity.
            let spike = if matches!(recipe, Recipe::Run) { CAPACITY / 2 } else { 3 * CAPACITY };
            service.assert_work_runs(spike, SECS(1)).await;
            service.assert_work_runs(5, SECS(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn try_run_with_a_short_wait_runs_again_after_a_stall() {
    let options = LockOptions::new().wait_timeout(MS(800));
    let mut service = Service::start(3, Recipe::TryRun, options).await;
    service.stall(4 * CAPACITY).await;
    service.assert_work_runs(4 * CAPACITY, HOUR).await;
}

/// Makes one reply to `locker` late.
async fn stall(cluster: &SimCluster, locker: &Locker) {
    locker.acquire("first").await.unwrap().release().await.unwrap();

    cluster.freeze(0);
    let thaw = async {
        sleep(MS(500)).await;
        cluster.thaw(0);
    };
    tokio::join!(locker.acquire("second"), thaw).0.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn eight_waiters_queue_on_the_servers_and_all_keep_their_order() {
    let (_cluster, locker, holder) = two_clients(1).await;
    let guard = holder.acquire("hot").await.unwrap();
    let on_servers = async || holder.holders_with_prefix("hot").await.unwrap()[0].1.waiters();

    let order = AtomicUsize::new(0);
    let waiters = join_all((0..60).map(async |number| {
        sleep(MS(number as u64)).await;
        let guard = locker.acquire("hot").await.unwrap();
        assert_eq!(order.fetch_add(1, Relaxed), number);
        guard.release().await.unwrap();
    }));
    let count = async {
        sleep(SECS(15)).await;
        assert_eq!(on_servers().await, Some(8));
        drop(guard);
    };
    tokio::join!(waiters, count);
}

#[tokio::test(start_paused = true)]
async fn waiter_that_gets_no_turn_on_busy_servers_names_the_overload() {
    let (cluster, locker, holder) = two_clients(1).await;
    let _guard = holder.acquire("hot").await.unwrap();
    let mut ahead = JoinSet::new();
    for locker in vec![locker.clone(); 8] {
        ahead.spawn(async move { locker.acquire("hot").await });
    }
    sleep(MS(100)).await;
    stall(&cluster, &locker).await;

    let impatient = locker.with_options(LockOptions::new().wait_timeout(MS(100)));
    let error = impatient.acquire("hot").await.unwrap_err();
    assert!(error.is_no_quorum() && error.to_string().contains("overloaded"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn holder_that_is_reported_after_a_stall_explains_the_timeouts() {
    let (cluster, locker, holder) = two_clients(1).await;
    let _guard = holder.acquire("hot").await.unwrap();
    stall(&cluster, &locker).await;

    let impatient = locker.with_options(LockOptions::new().wait_timeout(SECS(1)));
    for result in join_all((0..50).map(|_| impatient.acquire("hot"))).await {
        let error = result.unwrap_err();
        assert!(error.is_contended(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_that_are_not_polled_do_not_block_a_free_lock() {
    let (_cluster, locker, holder) = two_clients(1).await;
    let guard = holder.acquire("hot").await.unwrap();
    let mut idle = Box::pin(join_all((0..200).map(|_| locker.acquire("hot"))));
    assert!(timeout(MS(300), &mut idle).await.is_err());

    // Their positions on the server have expired by then.
    sleep(SECS(7)).await;
    guard.release().await.unwrap();
    let impatient = locker.with_options(LockOptions::new().wait_timeout(MS(100)));
    drop(impatient.acquire("hot").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn tries_do_not_hide_that_no_waiter_is_polled() {
    let (_cluster, locker, holder) = two_clients(1).await;
    let guard = holder.acquire("hot").await.unwrap();
    let mut idle = Box::pin(join_all((0..8).map(|_| locker.acquire("hot"))));
    assert!(timeout(MS(300), &mut idle).await.is_err());

    let tries = async {
        loop {
            locker.try_run("hot", succeed).await.unwrap();
            sleep(SECS(1)).await;
        }
    };
    let release = async {
        sleep(SECS(7)).await;
        drop(guard);
    };
    let waiter = locker.with_options(LockOptions::new().wait_timeout(SECS(8)));
    tokio::select! {
        () = tries => unreachable!(),
        (result, ()) = join(waiter.acquire("hot"), release) => drop(result.unwrap()),
    }
}
