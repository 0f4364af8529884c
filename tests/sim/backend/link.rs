//! The commands of a connection, and faults between those of a handshake and an inspection.

use std::collections::BTreeSet;

use quorumlock::{Locker, sim::SimCluster};
use tokio::time::sleep;

use crate::{
    fixture::{connect, connect_with, new_cluster},
    support::timing::{MINUTE, MS},
};

fn restart(cluster: &SimCluster) {
    cluster.crash(0);
    cluster.restart(0);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn data_loss_at_any_point_of_a_first_inspection_admits_no_second_holder() {
    let faults: [fn(&SimCluster); 2] = [restart, |cluster| cluster.flush_all(0)];
    for fault in faults {
        let mut has_swept_the_inspection = false;
        for offset_ms in (0..70).step_by(2) {
            let cluster = new_cluster(1);
            let holder = connect_with(&cluster, Locker::builder().without_renewal()).await;
            let first = holder.acquire_fenced("r").await.unwrap();
            // Each command takes at least 2 ms, so a fault can also separate pipelined ones.
            cluster.limit_speed(0, MS(1));

            let second =
                Locker::builder().sim(&cluster).wait_timeout(MINUTE).connect_lazy().unwrap();
            sleep(MS(offset_ms)).await;
            has_swept_the_inspection |= second.is_ready();
            fault(&cluster);

            let next = second.acquire_fenced("r").await.unwrap();
            assert!(first.is_lost() && next.token() > first.token(), "after {offset_ms} ms");
        }
        assert!(has_swept_the_inspection);
    }
}

// A node flushed during inspection must not appear to be intact and to have granted nothing.
#[tokio::test(start_paused = true)]
async fn inspection_reads_the_marker_after_the_state_it_validates() {
    let cluster = new_cluster(1);
    cluster.start_trace();
    let _locker = connect(&cluster).await;

    let trace = cluster.take_trace();
    let read = trace.lines().filter_map(|line| line.split_once("(GET ")?.1.split('"').nth(1));
    let first: Vec<_> = read.take(3).collect();
    assert_eq!(first, ["quorumlock:max", "quorumlock:waited", "quorumlock:marker"], "{trace}");
}

// A proxy may send a reply to the wrong connection. Detecting that requires distinct call IDs.
#[tokio::test(start_paused = true)]
async fn connections_use_distinct_call_ids() {
    const CONNECTIONS: usize = 3;
    let cluster = new_cluster(1);
    let mut first_ids = BTreeSet::new();
    for _ in 0..CONNECTIONS {
        let locker = connect(&cluster).await;
        cluster.start_trace();
        locker.try_acquire("r").await.unwrap().release().await.unwrap();

        let trace = cluster.take_trace();
        let header = trace.split('"').find(|argument| argument.starts_with("acquire ")).unwrap();
        first_ids.insert(header.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
    }
    assert_eq!(first_ids.len(), CONNECTIONS, "{first_ids:?}");
}
