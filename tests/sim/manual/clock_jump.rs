//! The clock jump that a healthy holder tolerates, as `docs/kleppmann/4-clock-jump.md` states it.

use quorumlock::sim::SimCluster;
use tokio::time::sleep;

use crate::{
    fixture::{connect_in, new_fleet},
    support::timing::MS,
};

/// Steps one node's clock at each point of the renewal cycle, and returns whether the holder always
/// stays the only one.
async fn tolerates(nodes: usize, jump_ms: i64) -> bool {
    for held_ms in (100..3_500).step_by(200) {
        let masters = SimCluster::new(nodes);
        let holder = connect_in(&masters.client(), new_fleet()).await;
        let rival = connect_in(&masters.client(), new_fleet()).await;
        let guard = holder.acquire("file").await.unwrap();
        sleep(MS(held_ms)).await;

        masters.jump_clock(0, jump_ms);
        for _ in 0..40 {
            if rival.try_acquire("file").await.is_ok() || guard.is_lost() {
                return false;
            }
            sleep(MS(100)).await;
        }
    }
    true
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn healthy_holder_tolerates_the_documented_jump() {
    const DAY_MS: i64 = 86_400_000;
    assert!(tolerates(1, 6_000).await);
    assert!(!tolerates(1, 7_000).await);
    assert!(tolerates(3, DAY_MS).await);
}
