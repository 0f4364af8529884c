//! Clients that compete for one fenced lock, checking mutual exclusion and token order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorumlock::{FencedGuard, FencingToken, Locker};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::failover::client::{LIMIT, POLL};

const TASKS_PER_CLIENT: usize = 2;
const HOLD: Duration = Duration::from_millis(40);

/// A client index and a task index.
type Worker = (usize, usize);

#[derive(Default)]
struct History {
    holders: BTreeMap<Worker, FencedGuard>,
    last_token: Option<FencingToken>,
    /// The clients that have held the lock.
    served: BTreeSet<usize>,
}

impl History {
    fn record(&mut self, worker: Worker, guard: FencedGuard) {
        let other = self.holders.values().find(|other| !other.remaining().is_zero());
        // A task that was descheduled may report a grant that has already expired.
        if !guard.remaining().is_zero() {
            assert!(other.is_none(), "two holders: {guard:?} and {other:?}");
            let token = Some(guard.token());
            assert!(token > self.last_token, "token {token:?} follows {:?}", self.last_token);
            self.last_token = token;
            self.served.insert(worker.0);
        }
        self.holders.insert(worker, guard);
    }
}

pub(crate) struct Load {
    workers: JoinSet<()>,
}

impl Load {
    /// Returns once every client has held the lock.
    pub(crate) async fn start(clients: Vec<Locker>) -> Self {
        let (mut this, history) =
            (Self { workers: JoinSet::new() }, Arc::<Mutex<History>>::default());
        for (index, client) in clients.iter().enumerate() {
            for task in 0..TASKS_PER_CLIENT {
                this.workers.spawn(work(client.clone(), (index, task), Arc::clone(&history)));
            }
        }
        let started = Instant::now();
        while history.lock().unwrap().served.len() < clients.len() {
            this.check();
            assert!(started.elapsed() < LIMIT, "a client never acquired the lock");
            sleep(POLL).await;
        }
        this
    }

    /// Panics if a worker has detected a violation.
    pub(crate) fn check(&mut self) {
        if let Some(result) = self.workers.try_join_next() {
            result.unwrap();
        }
    }
}

async fn work(client: Locker, worker: Worker, history: Arc<Mutex<History>>) {
    loop {
        let Ok(guard) = client.acquire_fenced("contended").await else {
            sleep(POLL).await;
            continue;
        };
        history.lock().unwrap().record(worker, guard);
        sleep(HOLD).await;
        let guard = history.lock().unwrap().holders.remove(&worker).unwrap();
        // The lock may have been lost in a failover.
        guard.release().await.ok();
    }
}
