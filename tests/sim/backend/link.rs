//! Faults between the commands of a handshake and an inspection.

use quorumlock::{Locker, sim::SimCluster};
use tokio::time::sleep;

use crate::{
    fixture::{connect_with, new_cluster},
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
