//! Disturbs slow servers under a steady load from many clients, and checks the recovery.

use std::time::Duration;

use quorumlock::{
    Locker,
    conformance::chaos::workload::Dice,
    sim::{LinkFaults, SimCluster},
};

use crate::support::{
    load::{Call, Load},
    seeds::{for_each_seed, number},
    timing::{HOUR, SECOND},
};

/// One of these schedules costs as much as this many of the others.
const COST: u64 = 25;

async fn run(seed: u64) {
    let dice = Dice::new(seed);
    let cluster = SimCluster::with_seed(dice.pick(&[1, 3, 3, 5]), seed);
    cluster.send_together(128);
    let nodes = 0..cluster.len();

    let link = LinkFaults::latency(1, dice.pick(&[1, 3]));
    let mut clients = Vec::new();
    for _ in 0..dice.pick(&[1, 5, 20, 50]) {
        let process = cluster.client();
        nodes.clone().for_each(|node| process.set_link(node, link));
        clients.push(Locker::builder().sim_client(&process).new_fleet().connect().await.unwrap());
    }
    nodes.clone().for_each(|node| cluster.limit_speed(node, Duration::from_micros(200)));

    // The servers can serve about twice this, beside the renewals.
    let call = dice.pick(&Call::ALL);
    let rate = if matches!(call, Call::Once) { 60 } else { 100 };
    let give_up_after = dice.pick(&[SECOND, HOUR]);
    let mut load = Load::new(clients, call, give_up_after).await;
    let mut before = load.offer(rate, 2).await;

    if dice.chance(50) {
        load.burst(1_500).await;
    }

    let stalled: Vec<_> = nodes.filter(|_| dice.chance(80)).collect();
    for node in &stalled {
        cluster.freeze(*node);
    }
    // Callers without a timeout would keep the servers busy long after a spike.
    let spike = if give_up_after == SECOND { dice.pick(&[1, 20]) } else { 1 };
    load.offer(spike * rate, dice.pick(&[1, 2, 3])).await;
    for node in &stalled {
        cluster.thaw(*node);
    }

    load.offer(rate, 10).await;
    let mut after = load.offer(rate, 2).await;
    let scenario = format!("seed {seed}: {call:?} with nodes {stalled:?} stalled");
    assert!(after.errors.is_empty(), "{scenario}: {:?}", after.errors);
    assert!(after.median() <= 2 * before.median(), "{scenario}: {:?}", after.median());
    assert_eq!(load.lost_locks(), 0, "{scenario}");
}

#[test]
#[ignore = "slow"]
fn no_schedule_stays_overloaded() {
    let runs = number("RUNS").map_or(2, |runs| runs.div_ceil(COST));
    for_each_seed(number("FROM").unwrap_or(0), runs, |seed| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(run(seed));
    });
}
