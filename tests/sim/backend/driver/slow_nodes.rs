//! Nodes that reply slowly remain usable.

use quorumlock::NodeState;
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{connect, impatient, new_cluster, process, process_with, set_round_trip},
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn slow_nodes_grant_a_waiting_acquire_and_other_errors_name_the_option() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 250);
    for _ in 0..20 {
        let error = locker.try_acquire("r").await.unwrap_err().to_string();
        assert!(error.contains("node_timeout"), "{error}");
        sleep(MS(70)).await;
    }
    assert!(!locker.acquire_fenced("r").await.unwrap().is_lost());
}

#[tokio::test(start_paused = true)]
async fn probes_do_not_keep_a_slow_node_unresponsive() {
    let cluster = new_cluster(1);
    let (process, locker) = process_with(&cluster, impatient()).await;
    set_round_trip(&cluster, &process, 1_400);
    locker.try_acquire("r").await.unwrap_err();

    let votes_again = async {
        while locker.nodes()[0].state != NodeState::Voting {
            sleep(MS(50)).await;
        }
    };
    timeout(MS(10_000), votes_again).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_the_only_node_while_it_is_blocked() {
    let cluster = new_cluster(1);
    let locker = connect(&cluster).await;
    let (released, mut extended) =
        (locker.acquire("a").await.unwrap(), locker.acquire("b").await.unwrap());
    cluster.freeze(0);
    let late = async {
        sleep(MS(300)).await;
        locker.try_acquire("late").await
    };
    let unblock = async {
        sleep(MS(500)).await;
        cluster.thaw(0);
    };
    let (first, late, holder, released, extended, ()) = tokio::join!(
        locker.try_acquire_fenced("first"),
        late,
        locker.holder("b"),
        released.release(),
        extended.extend(MS(10_000)),
        unblock
    );
    assert!(first.is_ok() && late.is_ok() && holder.unwrap().is_some());
    released.unwrap();
    extended.unwrap();
}
