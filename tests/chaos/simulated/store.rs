//! The generic backend on a model store, and the store's faults.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc};

use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::{
    conformance::chaos::{
        ClientId, Deployment, Effect::*, Layer, Plan, Profile, Setting, Stage, workload::Dice,
    },
    sim::{SimClient, SimCluster},
};
use rand::{SeedableRng, rngs::StdRng};
use tokio::time::sleep;

use crate::{
    model::{Fault, Model, State},
    processes::Processes,
    support::timing::{MS, SECOND},
};

pub(crate) const SETTINGS: &[Setting] = &[
    Setting::LongTtl,
    Setting::ShortTtl,
    Setting::ShortTtl,
    Setting::WithoutRenewal,
    Setting::WithoutRenewal,
];

const FAULTS: [(&str, Layer); 10] = [
    ("outage", Layer::Server),
    ("full store", Layer::Server),
    ("exceeded quota", Layer::Server),
    ("failover", Layer::Server),
    ("failover without clients", Layer::Server),
    ("random failures", Layer::Server),
    ("lost replies", Layer::Network),
    ("late writes", Layer::Network),
    ("duplicated writes", Layer::Network),
    ("slow writes", Layer::Network),
];

/// Only schedules with readers have this fault, because each of their writes relies on an entry's age.
const CLOCK_SET_BACK: &str = "clock set back";

pub(crate) struct Store {
    pub(crate) processes: Processes,
    model: Model,
    connections: Rc<RefCell<BTreeMap<ClientId, Model>>>,
    plan: Plan,
}

impl Store {
    pub(crate) fn new(plan: &Plan) -> Self {
        let (dice, model) = (Dice::new(plan.seed + 1), Model::default());
        model.state().reads_first = dice.chance(50);
        // Together with a client's drift, this stays within the allowance of 1%.
        model.state().drift = dice.pick(&[-0.006, 0.0, 0.006]);
        let connections = Rc::<RefCell<BTreeMap<_, _>>>::default();
        let (store, opened, latency) =
            (model.clone(), Rc::clone(&connections), dice.pick(&[0, 4, 20]));
        let configure = move |id, client: &SimClient| {
            let connection = store.slower_by(MS(latency));
            opened.borrow_mut().insert(id, connection.clone());
            connection.builder_in(client)
        };
        let processes =
            Processes::new(&SimCluster::with_seed(1, plan.seed), dice, Box::new(configure));
        Self { processes, model, connections, plan: plan.clone() }
    }

    /// Promotes a replica that lags by a random time.
    async fn fail_over(&self, stage: &Stage<'_>) {
        let effects = [Stall, Quarantine, LostLocks, LostRecords];
        let _fault = stage.begin(&[0], &effects);
        self.model.replicate();
        sleep(stage.dice.any_scale_up_to(self.plan.ttl)).await;
        self.model.state().is_down = true;
        stage.wait().await;
        self.model.fail_over();
        self.model.state().is_down = false;
    }

    /// Makes the store understate all ages, until its clock is corrected. That excuses nothing,
    /// because the contract only requires a lower bound.
    async fn set_clock_back(&self, stage: &Stage<'_>) {
        let _fault = stage.begin(&[0], &[]);
        let lag = stage.dice.pick(&[-1.0, -0.5]);
        let drift = std::mem::replace(&mut self.model.state().drift, lag);
        stage.wait().await;
        self.model.state().drift = drift;
    }

    async fn inject_into_store(&self, name: &str, stage: &Stage<'_>) {
        let (dice, percent) = (stage.dice, stage.dice.pick(&[0.02, 0.2]));
        let outage = dice.pick(&[Fault::LoseRequest, Fault::Reject, Fault::Throttle(SECOND)]);
        let set = |state: &mut State, is_on: bool| match name {
            "outage" => state.outage = is_on.then_some(outage),
            "full store" => state.is_full = is_on,
            "exceeded quota" => state.is_over_quota = is_on,
            _ => state.chaos = is_on.then(|| (StdRng::seed_from_u64(self.plan.seed), percent)),
        };
        let effects = match name {
            "exceeded quota" => &[Latency, Intermittent][..],
            "random failures" => &[Stall, Intermittent, Reordering],
            "outage" => &[Stall, Refusal],
            _ => &[Stall],
        };
        let _fault = stage.begin(&[0], effects);
        set(&mut self.model.state(), true);
        stage.wait().await;
        set(&mut self.model.state(), false);
        if name == "random failures" {
            // The latest write arrives after 131 s.
            stage.begin(&[0], &[Reordering]).never_end();
            // A call that is under way stays slow until it times out.
            sleep(self.plan.ttl / 2).await;
        }
    }

    async fn inject_into_writes(&self, name: &str, stage: &Stage<'_>) {
        let delay = stage.dice.pick(&[MS(300), MS(1_200), MS(3_500), MS(12_000)]);
        let (fault, effects) = match name {
            "lost replies" => (Fault::LoseReply, &[Stall][..]),
            "late writes" => (Fault::Late(delay), &[Stall, Reordering][..]),
            "duplicated writes" => (Fault::Duplicate(delay), &[Reordering][..]),
            // A renewal may take half of the remaining validity.
            _ if delay < self.plan.ttl / 5 => (Fault::SlowReply(delay), &[Latency][..]),
            _ => (Fault::SlowReply(delay), &[Stall][..]),
        };
        let (is_aimed, connections) = (stage.dice.chance(70), self.connections.borrow().clone());
        let set = |fault| {
            let aimed = connections.iter().filter(|(id, _)| !is_aimed || **id == stage.victim);
            aimed.for_each(|(_, connection)| connection.set_write_fault(fault));
        };
        let begin = if is_aimed { Stage::begin_for_victim } else { Stage::begin };
        let injected = begin(stage, &[0], effects);
        set(Some(fault));
        stage.wait().await;
        set(None);
        if name == "slow writes" {
            sleep(delay).await;
        } else if effects.contains(&Reordering) {
            drop(injected);
            let _under_way = begin(stage, &[0], &[Reordering]);
            sleep(delay).await;
        }
    }
}

impl Deployment for Store {
    fn profile(&self) -> Profile {
        Profile { is_virtual: true, ..Profile::new("simulated store", 1, self.plan.ttl) }
    }

    fn faults(&self) -> Vec<(&'static str, Layer)> {
        let clock = self.plan.has_readers().then_some((CLOCK_SET_BACK, Layer::Server));
        FAULTS.into_iter().chain(clock).collect()
    }

    fn inject<'a>(&'a self, name: &'a str, stage: &'a Stage<'a>) -> LocalBoxFuture<'a, ()> {
        let inject = async move {
            match name {
                CLOCK_SET_BACK => self.set_clock_back(stage).await,
                "failover" => self.fail_over(stage).await,
                "failover without clients" => stage.without_clients(self.fail_over(stage)).await,
                _ if FAULTS.contains(&(name, Layer::Server)) => {
                    self.inject_into_store(name, stage).await;
                }
                _ => self.inject_into_writes(name, stage).await,
            }
        };
        inject.boxed_local()
    }

    fn requests(&self) -> Option<u64> {
        self.model.state().calls.try_into().ok()
    }
}
