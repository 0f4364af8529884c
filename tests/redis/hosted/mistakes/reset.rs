//! The mistakes whose advice is `quorumlock fleet reset`.

use std::time::Duration;

use quorumlock::internal::ResetError;
use tokio::time::{advance, pause, resume, sleep};

use super::{assert_advises, list, lock, master_with_replicas, urls};
use crate::support::{
    Server,
    client::start_fleet,
    eventually,
    futures::eventually_async,
    timing::{LIMIT, SECOND, assert_meets_deadline},
};

const MARKER: &str = "quorumlock:marker";

/// Resets the fleet, and skips the wait that follows the first write to `master`.
async fn reset(master: &Server, old: &str) -> Result<usize, ResetError> {
    let plan = urls(&master.url()).prepare_reset(urls(old)).await?;
    // The replicas may have been masters that granted locks with an unrecorded TTL.
    let wait = plan.wait();
    assert!(wait >= Duration::from_mins(1), "{wait:?}");

    let before = master.get(MARKER);
    let skip_wait = async {
        eventually_async("the reset to begin", LIMIT, || master.get(MARKER) != before).await;
        sleep(SECOND / 2).await;
        pause();
        advance(wait).await;
        resume();
    };
    tokio::join!(plan.apply(), skip_wait).0
}

#[tokio::test]
#[ignore = "slow"]
async fn reset_recovers_from_a_marker_that_lists_replicas() {
    let [master, first, second] = &[(); 3].map(|()| Server::start());
    let mistaken = list(&[master, first, second]);
    // Clients before 0.1.6 wrote such a marker even if the listed nodes were already replicas.
    start_fleet(&mistaken);
    for replica in [first, second] {
        replica.ok(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
        eventually("replication", LIMIT, || replica.get(MARKER) == master.get(MARKER));
    }

    assert_advises(|| urls(&master.url()), "fleet reset --nodes NEW_URLS --from OLD_URLS").await;
    assert_meets_deadline(async || {
        reset(master, &mistaken).await.map(drop).map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(lock(urls(&master.url())).await, Ok(()));
}

#[tokio::test]
async fn reset_refuses_replicas_that_may_stand_for_the_old_fleet() {
    let [master, first, second] = &master_with_replicas();
    let (other, new) = (Server::start(), Server::start());
    let assert_refused = async |old: String| {
        let error = urls(&new.url()).prepare_reset(urls(&old)).await.unwrap_err().to_string();
        assert!(error.contains("use the address of its master"), "{old}: {error}");
    };
    assert_refused(first.url()).await;
    assert_refused(list(&[first, second])).await;

    // After a failover, the demoted node's marker and records are on a master that is not listed.
    let old = list(&[master, &other]);
    assert_eq!(lock(urls(&old).new_fleet()).await, Ok(()));
    eventually("replication", LIMIT, || first.get(MARKER).is_some());
    first.ok(&["REPLICAOF", "NO", "ONE"]);
    master.ok(&["REPLICAOF", "127.0.0.1", &first.port().to_string()]);
    let error = urls(&new.url()).prepare_reset(urls(&old)).await.unwrap_err().to_string();
    assert!(error.contains("stop it during the reset"), "{error}");

    master.kill();
    let plan = urls(&new.url()).prepare_reset(urls(&old)).await.unwrap();
    assert_eq!(plan.unreachable().len(), 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn most_listed_nodes_are_down() {
    let [server, first, second] = &[(); 3].map(|()| Server::start());
    first.kill();
    second.kill();
    let mistaken = list(&[server, first, second]);

    // The other servers may have held locks, so the list is stored.
    let client = urls(&mistaken).max_ttl(SECOND * 2).ttl(SECOND * 2).connect_lazy().unwrap();
    let is_admitted = || server.get(MARKER).is_some_and(|text| text.contains("state: admitted"));
    eventually_async("the server's admission", LIMIT, is_admitted).await;
    client.shutdown().await;

    assert_advises(|| urls(&server.url()), "fleet reset --nodes NEW_URLS --from OLD_URLS").await;
    assert_meets_deadline(async || {
        reset(server, &mistaken).await.map(drop).map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(lock(urls(&server.url())).await, Ok(()));
}
