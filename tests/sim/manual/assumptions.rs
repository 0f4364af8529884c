//! Breaking a safety assumption produces two holders, and the simulation detects them.
//!
//! These textbook violations show that the checks can fail. Control runs omit the cause.

use std::time::Duration;

use quorumlock::{
    LockGuard, LockerBuilder,
    sim::{
        SimClient, SimCluster,
        history::{Hold, double_holds},
    },
};
use tokio::time::sleep;

use crate::{
    fixture::{connect_in, new_fleet},
    support::timing::MS,
};

const TTL: Duration = Duration::from_secs(10);
const KEY: &str = "quorumlock:lock:r";
/// The node that faults are injected into.
const N1: usize = 1;

fn unprotected() -> LockerBuilder {
    // A renewal would repair the lost key and hide the weakness of a bare quorum.
    new_fleet().without_quarantine().ttl(TTL).without_renewal()
}

/// Three masters, a held lock and a competing client.
struct Scene {
    cluster: SimCluster,
    clients: [SimClient; 2],
    first: LockGuard,
    held_since: Duration,
}

impl Scene {
    /// n0 and n1 granted; n2 was down at the time and is back without a key.
    async fn bare_quorum() -> Self {
        Self::new(|cluster| cluster.crash(2)).await
    }

    /// All three nodes granted the lock.
    async fn all_granted() -> Self {
        Self::new(|_| {}).await
    }

    async fn new(prepare: impl FnOnce(&SimCluster)) -> Self {
        let cluster = SimCluster::new(3);
        let clients = [cluster.client(), cluster.client()];
        prepare(&cluster);
        let holder = connect_in(&clients[0], unprotected()).await;
        let first = holder.try_acquire("r").await.unwrap();
        let held_since = cluster.now();
        cluster.restart(2);
        // Long enough for everything to be on disk, and for n2 to be connected.
        sleep(MS(2_000)).await;
        assert_eq!(cluster.broken_assumptions(), []);
        Self { cluster, clients, first, held_since }
    }

    /// Tries to acquire the lock as the second client.
    async fn second(&self) -> Option<LockGuard> {
        connect_in(&self.clients[1], unprotected()).await.try_acquire("r").await.ok()
    }

    /// Counts the pairs of overlapping holders after the second client's attempt.
    async fn double_holders(&self) -> usize {
        let Some(second) = self.second().await else { return 0 };
        let now = self.cluster.now();
        let hold = |client: usize, from, guard: &LockGuard| Hold {
            client,
            resource: guard.resource().to_owned(),
            from,
            until: now + guard.remaining(),
        };
        let holds = [hold(0, self.held_since, &self.first), hold(1, now, &second)];
        double_holds(&holds).len()
    }

    fn broken(&self) -> Vec<(usize, &'static str)> {
        self.cluster.broken_assumptions().iter().map(|broken| (broken.node, broken.what)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_fault_a_bare_quorum_is_enough() {
    let scene = Scene::bare_quorum().await;
    assert!(!scene.cluster.keys(2).contains_key(KEY), "n2 came back without it");
    assert_eq!(scene.double_holders().await, 0);
    assert_eq!(scene.broken(), []);
}

/// A fault that breaks an assumption on n1, and the label that the simulator records for it.
type Fault = (fn(&SimCluster), &'static str);

const FAULTS: [Fault; 5] = [
    (|cluster| cluster.jump_clock(N1, 10_000), "a clock jumped"),
    (
        |cluster| {
            cluster.crash(N1);
            cluster.restart(N1);
        },
        "a node forgot",
    ),
    (|cluster| cluster.flush_all(N1), "a node forgot"),
    (|cluster| cluster.delete_key(N1, KEY), "a key was deleted"),
    (|cluster| cluster.set_key(N1, KEY, Some("another"), Some(MS(1))), "a key was overwritten"),
];

#[tokio::test(start_paused = true)]
async fn broken_assumptions_allow_two_holders_and_are_recorded() {
    for (fault, what) in FAULTS {
        for (scene, double_holders) in
            [(Scene::bare_quorum().await, 1), (Scene::all_granted().await, 0)]
        {
            fault(&scene.cluster);
            sleep(MS(5)).await;
            assert_eq!(scene.double_holders().await, double_holders, "{what}");
            assert_eq!(scene.broken(), [(N1, what)]);
        }
    }
}

// The permitted clock rate is a client setting, so the simulator records no broken assumption.
#[tokio::test(start_paused = true)]
async fn excessive_drift_allows_two_holders() {
    for (ppm, double_holders) in [(10_000, 0), (500_000, 1)] {
        let scene = Scene::bare_quorum().await;
        scene.cluster.set_clock_rate(N1, ppm);
        let valid = scene.first.remaining();
        sleep(valid.saturating_sub(MS(50))).await;
        assert_eq!(scene.double_holders().await, double_holders, "{ppm} ppm");
        assert_eq!(scene.broken(), []);
    }
}
