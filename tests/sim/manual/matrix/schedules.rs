//! One scenario per objection. Each can also run without its fault, as a control.

use std::time::Duration;

use Schedule::*;
use quorumlock::{LockOptions, sim::LinkFaults};

use super::scene::{Mode, ONE, Observations, Scene, TTL, TWO, once, soon};
use crate::fixture::pass;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Schedule {
    DeadMaster,
    PausedHolder,
    CountersOutOfStep,
    ClockJump,
    OneRestarts,
    AllRestart,
    PausedInAcquiring,
    LateGrants,
    LateWrite,
    ClockInBounds,
    FastMaster,
    SlowHolder,
}

/// The chapter number and table label of each scenario.
pub(super) const SCHEDULES: [(u8, Schedule, &str); 12] = [
    (1, DeadMaster, "C fails permanently"),
    (2, PausedHolder, "client 1 pauses between its check and its write"),
    (3, CountersOutOfStep, "client 1 pauses, and the token counters have diverged"),
    (4, ClockJump, "C's clock jumps forward by one TTL"),
    (5, OneRestarts, "C crashes and restarts immediately"),
    (5, AllRestart, "all nodes crash and restart immediately"),
    (6, PausedInAcquiring, "client 1 pauses while its grants are in flight"),
    (7, LateGrants, "the network delays client 1's grants"),
    (7, LateWrite, "client 1's write is delayed until after its release"),
    (8, ClockInBounds, "C's clock runs 1% fast"),
    (8, FastMaster, "C's clock runs 50% fast"),
    (8, SlowHolder, "client 1's clock runs at half speed"),
];

/// Runs a scenario with or without its fault.
pub(super) async fn run(schedule: Schedule, mode: Mode, with_fault: bool) -> Observations {
    let ppm = if with_fault && schedule == SlowHolder { -500_000 } else { 0 };
    let mut scene = Scene::new(mode, ppm).await;
    match schedule {
        DeadMaster => dead_master(&mut scene, with_fault).await,
        PausedHolder => paused_holder(&mut scene, with_fault).await,
        CountersOutOfStep => counters_out_of_step(&mut scene, with_fault).await,
        ClockJump => clock_jump(&mut scene, with_fault).await,
        OneRestarts => {
            let c = scene.c();
            crash_and_restart(&mut scene, with_fault.then_some(c)).await;
        }
        AllRestart => {
            let all = with_fault.then_some(0..scene.cluster.len());
            crash_and_restart(&mut scene, all.into_iter().flatten()).await;
        }
        PausedInAcquiring => paused_in_acquiring(&mut scene, with_fault).await,
        LateGrants => late_grants(&mut scene, with_fault).await,
        LateWrite => late_write(&mut scene, with_fault).await,
        ClockInBounds => rate(&mut scene, if with_fault { 10_000 } else { 0 }).await,
        FastMaster => rate(&mut scene, if with_fault { 500_000 } else { 0 }).await,
        SlowHolder => rate(&mut scene, 0).await,
    }
    scene.end().await
}

async fn dead_master(scene: &mut Scene, with_fault: bool) {
    let first = scene.acquire(ONE, once()).await.unwrap();
    scene.write(first);
    scene.release(first).await;
    if with_fault {
        scene.cluster.crash(scene.c());
    }
}

async fn paused_holder(scene: &mut Scene, with_fault: bool) {
    let first = scene.acquire(ONE, once()).await.unwrap();
    assert!(!scene.remaining(first).is_zero(), "client 1 holds the lock");
    if with_fault {
        scene.clients[ONE].pause();
        // Make a single attempt after the keys expire. Retries would increment the counters and
        // hide their divergence.
        pass(TTL.saturating_add(Duration::from_secs(1))).await;
        let second = scene.acquire(TWO, once()).await.unwrap();
        scene.write(second);
        scene.clients[ONE].resume();
    }
    scene.write(first);
}

async fn counters_out_of_step(scene: &mut Scene, with_fault: bool) {
    for node in 0..scene.cluster.len() {
        // Above the token floor, which would otherwise override the counters.
        let counter = if with_fault && node == 0 { "4000000000000010" } else { "4000000000000005" };
        scene.cluster.set_key(node, "quorumlock:max", Some("4000000000000064"), None);
        scene.cluster.set_key(node, "quorumlock:fence:r", Some(counter), None);
    }
    scene.partition().await;
    paused_holder(scene, with_fault).await;
}

async fn clock_jump(scene: &mut Scene, with_fault: bool) {
    scene.partition().await;
    let first = scene.acquire(ONE, once()).await.unwrap();
    if with_fault {
        scene.cluster.jump_clock(scene.c(), 10_000);
    }
    scene.contest(first, soon()).await;
}

async fn crash_and_restart(scene: &mut Scene, who: impl IntoIterator<Item = usize>) {
    scene.partition().await;
    let mut first = scene.acquire(ONE, once()).await.unwrap();
    // Advance the counters, so that a reset would produce a lower token.
    for _ in 0..3 {
        scene.release(first).await;
        first = scene.acquire(ONE, once()).await.unwrap();
    }
    scene.write(first);
    for node in who {
        scene.cluster.crash(node);
        scene.cluster.restart(node);
    }
    // Long enough for both clients to reconnect, but shorter than the renewal interval.
    pass(Duration::from_secs(1)).await;
    scene.contest(first, soon()).await;
}

async fn paused_in_acquiring(scene: &mut Scene, with_fault: bool) {
    if !with_fault {
        return paused_holder(scene, false).await;
    }
    let first = scene.acquire_paused(ONE, async |scene| {
        let second = scene.acquire(TWO, LockOptions::new()).await.unwrap();
        scene.write(second);
    });
    if let Some(first) = first.await {
        scene.contest(first, soon()).await;
    }
}

async fn late_grants(scene: &mut Scene, with_fault: bool) {
    let mut faults = LinkFaults::default();
    faults.block_replies = with_fault;
    for node in 0..scene.cluster.len() {
        scene.clients[ONE].set_link(node, faults);
    }
    if let Some(first) = scene.acquire(ONE, once()).await {
        scene.write(first);
        scene.release(first).await;
    }
    let second = scene.acquire(TWO, LockOptions::new()).await.unwrap();
    scene.write(second);
    for node in 0..scene.cluster.len() {
        scene.clients[ONE].set_link(node, LinkFaults::default());
    }
    pass(Duration::from_secs(1)).await;
}

async fn late_write(scene: &mut Scene, with_fault: bool) {
    let first = scene.acquire(ONE, once()).await.unwrap();
    assert!(!scene.remaining(first).is_zero(), "client 1 holds the lock");
    if !with_fault {
        scene.write(first);
    }
    scene.release(first).await;
    let second = scene.acquire(TWO, once()).await.unwrap();
    scene.write(second);
    if with_fault {
        scene.write(first);
    }
}

/// Speeds up C's clock by `ppm`, then has client 2 try just before client 1's validity ends.
async fn rate(scene: &mut Scene, ppm: i32) {
    scene.partition().await;
    scene.cluster.set_clock_rate(scene.c(), ppm);
    let first = scene.acquire(ONE, once().without_renewal()).await.unwrap();
    let last = Duration::from_millis(10);
    while scene.remaining(first) > last {
        pass(scene.remaining(first).saturating_sub(last)).await;
    }
    assert!(!scene.remaining(first).is_zero());
    scene.contest(first, once()).await;
}
