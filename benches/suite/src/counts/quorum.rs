//! The child process that runs a fixed number of pairs on several nodes, through a [`Network`].

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use quorumlock::NodeState;
use tokio::{
    runtime::{Builder, Handle},
    time::{sleep, timeout},
};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::{Layer, filter::Targets, layer::Context, prelude::*};

use super::{
    client::{Outcome, count_boundary, names, pairs, pairs_per_task},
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
const ADMISSION_TIMEOUT: Duration = Duration::from_mins(1);

/// The library emits one event with this target for each second round.
const SECOND_ROUND: &str = "quorumlock::backend::redis::quorum::token";
static SECOND_ROUNDS: AtomicUsize = AtomicUsize::new(0);

struct CountSecondRounds;

impl<S: Subscriber> Layer<S> for CountSecondRounds {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        SECOND_ROUNDS.fetch_add(1, Relaxed);
    }
}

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

        let filter = Targets::new().with_target(SECOND_ROUND, Level::TRACE);
        tracing_subscriber::registry().with(CountSecondRounds.with_filter(filter)).init();
        child::ready();
        count_boundary();
        let outcome = network.run(pairs(lockers.clone(), counted)).await;
        count_boundary();
        Outcome { raised: SECOND_ROUNDS.load(Relaxed), ..outcome }.report();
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
