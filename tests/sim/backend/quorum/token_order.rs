//! Tokens increase from one holder to the next despite pauses and wrong clocks.

use quorumlock::{FencedGuard, Locker, NodeState, sim::LinkFaults};
use tokio::time::sleep;

use crate::{
    fixture::{connect_in, new_cluster},
    support::timing::{MS, SECS},
};

/// The waiter's token comes from its expired vote, and its validity from a vote that arrives during
/// the raise. The window is narrow, so the pause time is swept.
#[tokio::test(start_paused = true)]
async fn token_increases_after_a_waiter_was_paused() {
    for pause_at in (1_000..3_000).step_by(40) {
        let cluster = new_cluster(3);
        let [dying, paused, running] = [(); 3].map(|()| cluster.client());
        paused.set_link(0, LinkFaults::latency(2, 2));
        paused.set_link(2, LinkFaults::latency(3, 3));
        running.set_link(0, LinkFaults::latency(20, 20));
        let (holder, waiter, other) = (
            connect_in(&dying, Locker::builder()).await,
            connect_in(&paused, Locker::builder()).await,
            connect_in(&running, Locker::builder()).await,
        );
        sleep(SECS(1)).await;

        // The first holder gets nodes 0 and 2, and the waiter node 1.
        dying.set_link(1, LinkFaults::partitioned());
        let _dead = holder.acquire("x").await.unwrap();
        dying.kill();
        let process = paused.clone();
        let waits = tokio::spawn(async move { process.run(waiter.acquire_fenced("x")).await });
        sleep(MS(pause_at)).await;
        paused.pause();
        sleep(SECS(11)).await;

        let earlier = other.acquire_fenced("x").await.unwrap().token();
        sleep(SECS(3)).await;
        paused.resume();
        let later = waits.await.unwrap().unwrap().unwrap();
        assert!(later.token() > earlier, "paused at {pause_at} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn token_increases_after_a_client_with_a_slow_clock_readmits_a_node() {
    let cluster = new_cluster(3);
    let readmit = async |locker: &Locker, node: usize| {
        cluster.crash(node);
        cluster.restart(node);
        sleep(SECS(11)).await;
        assert_eq!(locker.nodes()[node].state, NodeState::Voting);
    };
    // Only nodes 0 and 2 store a token above the floor of the latest admission.
    let accurate = cluster.client();
    let first = connect_in(&accurate, Locker::builder()).await;
    sleep(SECS(60)).await;
    readmit(&first, 2).await;
    accurate.set_link(1, LinkFaults::partitioned());
    let earlier = first.acquire_fenced("x").await.unwrap().token();
    sleep(SECS(1)).await;
    accurate.kill();

    let slow = cluster.client_with_wall_clock(-30_000);
    slow.set_link(2, LinkFaults::partitioned());
    let second = connect_in(&slow, Locker::builder()).await;
    readmit(&second, 0).await;
    let later = second.acquire_fenced("x").await.unwrap().token();
    assert!(later > earlier, "{later} after {earlier}");
}

/// The two quorums share only node 1, whose counter is behind until the first holder raises it.
#[tokio::test(start_paused = true)]
async fn token_increases_without_the_node_that_issued_the_previous_one() {
    let cluster = new_cluster(3);
    cluster.count_in_steps(1);
    let locker = connect_in(&cluster.client(), Locker::builder()).await;
    let acquire_without = async |nodes: &[usize]| {
        for node in nodes {
            cluster.set_key(*node, "quorumlock:lock:x", Some("another"), Some(MS(50)));
        }
        let token = locker.try_acquire_fenced("x").await.map(|guard| guard.token());
        sleep(MS(100)).await;
        token
    };
    // Each failed attempt advances the counter of node 0.
    for _ in 0..5 {
        acquire_without(&[1, 2]).await.unwrap_err();
    }
    let earlier = acquire_without(&[2]).await.unwrap();
    let later = acquire_without(&[0]).await.unwrap();
    assert!(later > earlier, "{later} after {earlier}");
}

/// The floor gains 2,048 tokens per millisecond, so it stays ahead of 100,000 new names per second.
#[tokio::test(start_paused = true)]
async fn new_names_leave_no_keys_and_consume_one_token_each() {
    for nodes in [1, 3] {
        let cluster = new_cluster(nodes);
        let locker = connect_in(&cluster.client(), Locker::builder().new_fleet()).await;
        let (before, mut tokens) = (cluster.keys(0).len(), Vec::new());
        for order in 0..200 {
            let body = async |guard: &FencedGuard| {
                Ok::<_, Box<dyn std::error::Error>>(guard.token().get())
            };
            tokens.push(locker.run(&format!("orders:{order}"), body).await.unwrap());
        }
        assert_eq!(tokens[199] - tokens[0], 199);
        sleep(SECS(6)).await;
        assert_eq!(cluster.keys(0).len(), before);
        assert!(locker.acquire_fenced("orders:199").await.unwrap().token().get() > tokens[199]);
    }
}
