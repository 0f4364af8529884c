//! A holder keeps its lock through routine faults, and restores its key on every node.

use tokio::task::JoinHandle;

use super::*;
use crate::fixture::seeded_cluster;

/// A holder, and a standby that has waited longer and so precedes it in every queue.
struct Scene {
    cluster: SimCluster,
    holder: SimClient,
    guard: LockGuard,
    standby: JoinHandle<Option<LockGuard>>,
}

impl Scene {
    /// Returns `phase` sixths of a renewal interval after the grant.
    async fn start(phase: u32) -> Self {
        let cluster = seeded_cluster(3, phase.into());
        let [holder, waiter] = [cluster.client(), cluster.client()];
        let locker = builder(&holder).connect().await.unwrap();
        let patient = builder(&waiter).wait_timeout(Duration::MAX).connect().await.unwrap();
        (0..3).for_each(|node| cluster.set_key(node, KEY, Some("another"), Some(MS(100))));
        let process = waiter.clone();
        let wait = async move { patient.acquire("r").await.unwrap() };
        let standby = tokio::spawn(async move { process.run(wait).await });
        pass(MS(50)).await;
        waiter.pause();
        pass(TTL * 2).await;
        let guard = locker.acquire("r").await.unwrap();
        waiter.resume();
        pass(RENEW_EVERY * phase / 6).await;
        Self { cluster, holder, guard, standby }
    }

    async fn assert_restored(&self, when: &str) {
        pass(RENEW_EVERY * 3).await;
        assert!(!self.guard.is_lost() && !self.standby.is_finished(), "{when}");
        for node in 0..3 {
            let owner = Some(self.guard.owner_id().to_string());
            assert_eq!(owner_on(&self.cluster, node), owner, "n{node}, {when}");
        }
    }

    async fn hand_off(self) {
        self.guard.release().await.unwrap();
        let successor = timeout(MS(2_500), self.standby).await.expect("a successor");
        assert!(successor.unwrap().is_some());
    }
}

#[derive(Clone, Copy, Debug)]
enum Stall {
    Servers,
    Network,
    Process,
}

#[tokio::test(start_paused = true)]
async fn lock_survives_any_stall_below_half_the_ttl() {
    for stall in [Stall::Servers, Stall::Network, Stall::Process] {
        for phase in 0..=6 {
            let scene = Scene::start(phase).await;
            let Scene { cluster, holder, .. } = &scene;
            match stall {
                Stall::Servers => (0..3).for_each(|node| cluster.freeze(node)),
                Stall::Network => (0..3).for_each(|node| partition(holder, node)),
                Stall::Process => holder.pause(),
            }
            pass(TTL / 2 - MS(1)).await;
            for node in 0..3 {
                cluster.thaw(node);
                heal(holder, node);
            }
            holder.resume();
            scene.assert_restored(&format!("{stall:?} in phase {phase}")).await;
            scene.hand_off().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_restored_after_each_step_of_a_rolling_restart() {
    for persistence in [Persistence::None, Persistence::EverySec, Persistence::Always] {
        for (phase, downtime) in [(1, Duration::ZERO), (3, TTL / 10), (5, TTL * 6 / 5)] {
            let scene = Scene::start(phase).await;
            for node in 0..3 {
                scene.cluster.set_persistence(node, persistence);
                scene.cluster.crash(node);
                pass(downtime).await;
                scene.cluster.restart(node);
                // Covers the reconnection and the quarantine.
                pass(TTL + MS(700)).await;
                scene.assert_restored(&format!("{persistence:?}, down for {downtime:?}")).await;
            }
            scene.hand_off().await;
        }
    }
}
