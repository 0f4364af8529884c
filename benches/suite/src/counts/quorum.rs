//! The child process that runs a fixed number of pairs on several nodes, through a [`Network`].

use std::time::Duration;

use quorumlock::NodeState;
use tokio::{
    runtime::{Builder, Handle},
    time::{sleep, timeout},
};

use super::{
    client::{count_boundary, names, pairs, pairs_per_task},
    network::Network,
};
use crate::{
    child,
    error::Failure,
    locker::{self, AnyLocker, Kind, TTL},
};

/// The child mode that selects [`run`].
pub const MODE: &str = "count-quorum";

const POLL: Duration = Duration::from_millis(10);
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Child entry point.
pub fn run(arguments: &[&str]) {
    let [kind, clients, tasks, urls @ ..] = arguments else { panic!("{arguments:?}") };
    let kind = Kind::named(kind).expect("a kind");
    let clients: usize = clients.parse().expect("a number");
    let tasks = tasks.parse().expect("a number");

    let mut network = Network::new(urls).expect("free ports");
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let mut lockers = Vec::new();
        for _ in 0..clients {
            let urls = network.urls();
            lockers.push(network.run(connect(kind, urls)).await.expect("connected"));
        }
        let warm_up = names("warmup", tasks, pairs_per_task(tasks) / 5);
        let counted = names("orders", tasks, pairs_per_task(tasks));
        network.run(pairs(lockers.clone(), warm_up)).await;

        child::ready();
        count_boundary();
        let outcome = network.run(pairs(lockers.clone(), counted)).await;
        count_boundary();
        outcome.report();
    });
}

async fn connect(kind: Kind, urls: Vec<String>) -> Result<AnyLocker, Failure> {
    if kind != Kind::Ours {
        return AnyLocker::connect(kind, &urls, TTL).await;
    }
    let locker = locker::builder(&urls, TTL).runtime(Handle::current()).connect().await?;

    // A node that is not yet admitted would receive no acquisitions.
    let admitted = async {
        while !locker.nodes().iter().all(|node| matches!(node.state, NodeState::Voting)) {
            sleep(POLL).await;
        }
    };
    timeout(ADMISSION_TIMEOUT, admitted).await?;
    Ok(AnyLocker::Ours(locker))
}
