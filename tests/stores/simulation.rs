//! Random schedules of lost, late and duplicated writes, pauses, crashes, failovers and clock drift.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    env,
    time::Duration,
};

use futures::future::{join, join_all};
use quorumlock::{
    FencedGuard, FencingToken, LockOptions, Locker, Ticket,
    sim::{SimClient, SimCluster},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    model::{Model, TTL},
    support::timing::{MINUTE, MS, SECOND, SECS},
};

const CLIENTS: usize = 4;

struct World {
    model: Model,
    rng: RefCell<StdRng>,
    guards: [RefCell<Option<FencedGuard>>; CLIENTS],
    token: Cell<Option<FencingToken>>,
    /// The latest ticket, and the token with which it was detached.
    ticket: RefCell<Option<(Ticket, FencingToken)>>,
    /// The keys of the jobs whose completion was confirmed since the latest failover.
    completed: RefCell<BTreeSet<u64>>,
    failovers: Cell<u32>,
    grants: Cell<u32>,
    resumes: Cell<u32>,
    end: Instant,
}

impl World {
    fn below(&self, limit: u64) -> u64 {
        self.rng.borrow_mut().random_range(0..limit)
    }

    /// Checks a new guard against the others. `after` is the token that a ticket must directly follow.
    fn admit(&self, guard: &FencedGuard, after: Option<FencingToken>) {
        if guard.is_lost() {
            return;
        }
        let is_held = |slot: &RefCell<Option<FencedGuard>>| {
            slot.borrow().as_ref().is_some_and(|guard| !guard.is_lost())
        };
        assert!(!self.guards.iter().any(is_held), "two holders");
        let previous = self.token.replace(Some(guard.token()));
        assert!(previous < Some(guard.token()), "token {} followed {previous:?}", guard.token());
        assert!(after.is_none() || previous <= after, "a ticket resumed after another holder");
        self.grants.set(self.grants.get() + 1);
        self.resumes.set(self.resumes.get() + u32::from(after.is_some()));
    }

    async fn step(&self, index: usize, locker: &Locker) {
        let options =
            LockOptions::new().ttl(SECS(1 + self.below(10))).wait_timeout(SECS(self.below(3) * 4));
        let (locker, limit) = (locker.with_options(options), MS(1 << self.below(24)));
        let ticket = self.ticket.borrow().clone().filter(|_| self.below(2) == 0);
        let (guard, after) = match ticket {
            _ if self.below(5) == 0 => return self.job(&locker).await,
            Some((ticket, token)) => (
                timeout(limit, locker.resume(&ticket)).await.ok().and_then(Result::ok),
                Some(token),
            ),
            None => {
                (timeout(limit, locker.acquire_fenced("x")).await.ok().and_then(Result::ok), None)
            }
        };
        let Some(mut guard) = guard else { return };
        self.admit(&guard, after);
        if self.below(4) == 0 {
            guard.extend(SECS(1 + self.below(10))).await.ok();
        }
        self.guards[index].replace(Some(guard));
        sleep(MS(1 << self.below(14))).await;
        let guard = self.guards[index].take().unwrap();
        match self.below(4) {
            0 => drop(guard),
            1 => {
                let token = guard.token();
                if let Ok(Ok(ticket)) = timeout(limit, guard.detach(SECS(1 + self.below(20)))).await
                {
                    self.ticket.replace(Some((ticket, token)));
                }
            }
            _ => drop(timeout(limit, guard.release()).await),
        }
    }

    async fn job(&self, locker: &Locker) {
        let (key, failovers) = (self.below(3), self.failovers.get());
        let body = async |_: &mut _| {
            assert!(!self.completed.borrow().contains(&key), "a completed job ran again");
            sleep(MS(self.below(2_000))).await;
            Ok::<(), ()>(())
        };
        let ran = locker.once(&format!("job-{key}"), 5 * MINUTE, body).await;
        if ran == Ok(quorumlock::Once::Ran(())) && failovers == self.failovers.get() {
            self.completed.borrow_mut().insert(key);
        }
    }

    async fn inject_faults(&self, processes: &[SimClient]) {
        while Instant::now() < self.end {
            let process = &processes[usize::try_from(self.below(4)).unwrap()];
            match self.below(40) {
                0 => {
                    self.model.fail_over();
                    self.failovers.set(self.failovers.get() + 1);
                    self.completed.take();
                }
                1 => processes[0].kill(),
                2 => self.model.state().is_down = true,
                3..10 => process.pause(),
                10..20 => self.model.replicate(),
                _ => {
                    process.resume();
                    self.model.state().is_down = false;
                }
            }
            sleep(MS(self.below(2_000))).await;
        }
        processes.iter().for_each(SimClient::resume);
        let mut state = self.model.state();
        (state.chaos, state.is_down) = (None, false);
    }
}

/// Returns the number of grants, and of resumed tickets.
async fn simulate(seed: u64) -> (u32, u32) {
    let (cluster, mut rng) = (SimCluster::with_seed(1, seed), StdRng::seed_from_u64(seed));
    let model = Model::default();
    model.state().reads_first = seed % 2 == 0;
    // Any two clocks differ by less than the default allowance of 1%.
    model.state().drift = rng.random_range(-0.004..0.004);
    let processes =
        [(); CLIENTS].map(|()| cluster.client_with_clock(rng.random_range(-4_000..4_000)));
    let lockers =
        processes.each_ref().map(|process| model.builder_in(process).connect_lazy().unwrap());
    model.state().chaos = Some((StdRng::seed_from_u64(!seed), rng.random_range(0.0..0.2)));
    let world = World {
        model,
        rng: rng.into(),
        guards: Default::default(),
        token: Cell::default(),
        ticket: RefCell::default(),
        completed: RefCell::default(),
        failovers: Cell::default(),
        grants: Cell::default(),
        resumes: Cell::default(),
        end: Instant::now() + 2 * MINUTE,
    };
    let workers = (0..CLIENTS).map(|index| {
        let (world, locker) = (&world, &lockers[index]);
        processes[index].run(async move {
            while Instant::now() < world.end {
                world.step(index, locker).await;
                sleep(MS(1 + world.below(300))).await;
            }
        })
    });
    join(join_all(workers), world.inject_faults(&processes)).await;

    // The latest write arrives after 131 s, and the longest ticket lasts 20 s.
    sleep(SECS(155)).await;
    for locker in &lockers[1..] {
        let guard =
            timeout(SECS(5), locker.acquire_fenced("x")).await.expect("no recovery").unwrap();
        world.admit(&guard, None);
        sleep(TTL + SECOND).await;
        guard.release().await.unwrap();
    }
    sleep(6 * MINUTE).await;
    assert_eq!(
        world.model.state().slots.keys().cloned().collect::<Vec<_>>(),
        ["quorumlock:/sweep/"]
    );
    (world.grants.get(), world.resumes.get())
}

fn number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn in_virtual_time<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap().block_on(future)
}

#[test]
fn no_schedule_breaks_a_promise() {
    let (from, runs) = (number("FROM", 0), number("RUNS", 20));
    let (mut grants, mut resumes) = (0, 0);
    for seed in from..from + runs {
        println!("seed {seed}");
        let counts = in_virtual_time(simulate(seed));
        (grants, resumes) = (grants + u64::from(counts.0), resumes + counts.1);
    }
    println!("{grants} grants, {resumes} from tickets");
    assert!(
        runs < 20 || grants > 10 * runs && resumes > 0,
        "the schedules made too little progress"
    );
}

#[test]
fn holder_keeps_its_lock_while_one_call_in_fifty_fails() {
    for seed in 0..20 {
        in_virtual_time(async {
            let model = Model::default();
            let [holder, waiter] = model.clients().await;
            let guard = holder.acquire("x").await.unwrap();
            model.state().chaos = Some((StdRng::seed_from_u64(seed), 0.02));
            let waiting =
                timeout(Duration::from_secs(300), waiter.lead_with("x", async |_| ())).await;
            assert!(waiting.is_err() && !guard.is_lost(), "seed {seed}");
        });
    }
}
