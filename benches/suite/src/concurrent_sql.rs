//! Compares many tasks on one client of an SQL database with a conditional `UPDATE`.

use std::slice;

use crate::{
    dataset::{Dataset, OURS},
    deployments::alternate_groups,
    locker::{AnyLocker, Kind, TTL},
    plan::Plan,
};

pub const UPDATE: &str = "conditional UPDATE";
const TASKS: usize = 64;

/// The baseline gets a connection per task, so that the server can group all their commits.
pub async fn compare(
    plan: Plan,
    data: &mut Dataset,
    scenario: &'static str,
    setting: &str,
    url: &str,
    connect_baseline: impl AsyncFn() -> AnyLocker,
) {
    let urls = [url.to_owned()];
    let run = AnyLocker::connect(Kind::Ours, &urls, TTL).await.expect("a client");
    let acquire = AnyLocker::connect(Kind::Acquire, &urls, TTL).await.expect("a client");
    let mut connections = Vec::new();
    for _ in 0..TASKS {
        connections.push(connect_baseline().await);
    }

    let groups = [
        (OURS, slice::from_ref(&run)),
        (Kind::Acquire.name(), slice::from_ref(&acquire)),
        (UPDATE, connections.as_slice()),
    ];
    alternate_groups(plan, data, scenario, setting, TASKS, &groups).await;

    run.shutdown().await;
    acquire.shutdown().await;
}
