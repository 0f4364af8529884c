//! An election in the second rollout of Migration, which needs both the raw and the prefixed lock.

use quorumlock::{RunError, sim::SimCluster};
use tokio::time::sleep;

use crate::{
    fixture::{connect, connect_with, new_fleet},
    support::timing::{MINUTE, SECOND},
};

#[tokio::test(start_paused = true)]
async fn standby_outlasts_an_old_leader_in_lead_with_but_not_in_run() {
    let cluster = SimCluster::new(3);
    let old = connect_with(&cluster, new_fleet().raw_lock_keys()).await;
    let raw = connect_with(&cluster, new_fleet().raw_lock_keys()).await;
    let prefixed = connect(&cluster).await;

    let old_leader = old.lead_with("relay", async |term| {
        sleep(MINUTE).await;
        term.token()
    });
    let standbys = async {
        sleep(SECOND).await;
        let in_run = raw.run("relay", async |_| Ok::<_, RunError>(())).await;
        assert!(in_run.unwrap_err().is_contended());

        let term = async |_: &_| prefixed.lead_with("relay", async |term| term.token()).await;
        raw.lead_with("relay", term).await.unwrap().unwrap()
    };
    let (old_token, new_token) = tokio::join!(old_leader, standbys);
    assert!(old_token.unwrap() < new_token);
}
